// The form in which the user writes a new message and chooses its files.

import {find} from "./dom.js";
import {fitHeight, setUpField} from "./field.js";

/** `send` gets the text and the files. */
export function setUpComposer(chat, send) {
  const form = find("form");
  const field = find("#text");
  form.onsubmit = event => {
    event.preventDefault();
    const text = field.value.trim();
    const files = [...find("#files").files];
    const isEmpty = !text && !files.length;
    if (chat.isBusy || isEmpty) return;
    form.reset();
    fitHeight(field);
    showChosenFiles();
    send(text, files);
  };
  const hasLines = field instanceof HTMLTextAreaElement;  // a custom page may have an `input`
  if (hasLines) setUpField(field, () => form.requestSubmit());
  find("#attach").onclick = () => find("#files").click();
  find("#files").onchange = showChosenFiles;
}

/** Put a text that the server has not taken back into the form, before whatever the user has typed since. */
export function giveBack(text) {
  const field = find("#text");
  const separator = field instanceof HTMLTextAreaElement ? "\n\n" : " ";
  field.value = [text, field.value].filter(Boolean).join(separator);
  fitHeight(field);
}

export function filePart(file) {
  return new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => resolve({type: "file", filename: file.name, mediaType: file.type, url: reader.result});
    reader.onerror = () => reject(reader.error);
    reader.readAsDataURL(file);
  });
}

function showChosenFiles() {
  const names = [...find("#files").files].map(file => file.name);
  find("#attach").textContent = names.join(", ") || "Attach";
  find("#attach").classList.toggle("has-files", names.length > 0);
}
