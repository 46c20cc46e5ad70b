// The form in which the user writes a new message and chooses its files.

import {button, element, find} from "./dom.js";
import {readDraft, saveDraft} from "./drafts.js";
import {fitHeight, setUpField} from "./field.js";

const WAITS_FOR_STAFF = "You cannot send a message until our staff have decided. Stop withdraws your request.";
const BUSY = "Your message is not sent yet. Wait for the answer, or press Stop.";

export class Composer {
  #chat;
  #field = find("#text");
  // A custom page has only the form, so these two are made here.
  #note = Object.assign(element("small", ""), {id: "form-note", role: "status"});
  #fileList = Object.assign(element("ul", ""), {id: "chosen-files", ariaLabel: "Attached files"});
  #files = [];
  #lostFileNames;  // of the files that the draft had before a reload
  #hasSentTooEarly = false;

  /** `send` gets the text and the files. */
  constructor(chat, send) {
    this.#chat = chat;
    const form = find("form");
    form.before(this.#note, this.#fileList);
    form.onsubmit = event => {
      event.preventDefault();
      this.#submit(send);
    };
    const hasLines = this.#field instanceof HTMLTextAreaElement;  // a custom page may have an `input`
    if (hasLines) setUpField(this.#field, () => form.requestSubmit());
    this.#field.addEventListener("input", () => this.#save());
    const picker = find("#files");
    find("#attach").onclick = () => picker.click();
    picker.onchange = () => {
      this.#lostFileNames = [];
      this.#setFiles([...this.#files, ...picker.files]);
      picker.value = "";  // or a file that was removed could not be chosen again
    };

    const draft = readDraft(chat.id);
    this.#lostFileNames = draft.fileNames;
    const isRestored = this.#field.value === draft.text;  // Firefox does that at a reload
    this.#prepend(isRestored ? "" : draft.text);
  }

  /** Put a message that the server has not taken back into the form, before whatever the user has added since. */
  giveBack(text, files = []) {
    this.#prepend(text);
    this.#setFiles([...files, ...this.#files]);
  }

  /** Follow a change of the chat. */
  update() {
    this.#hasSentTooEarly &&= this.#chat.isBusy;
    const note = this.#noteText();
    if (this.#note.textContent !== note) this.#note.textContent = note;  // or a screen reader would repeat it
    this.#save();
  }

  #prepend(text) {
    const separator = this.#field instanceof HTMLTextAreaElement ? "\n\n" : " ";
    this.#field.value = [text, this.#field.value].filter(Boolean).join(separator);
    fitHeight(this.#field);
  }

  #noteText() {
    if (this.#chat.waitsFor === "staff") return WAITS_FOR_STAFF;
    if (this.#hasSentTooEarly) return BUSY;
    return this.#lostFileNames.length ? `Please attach again: ${this.#lostFileNames.join(", ")}` : "";
  }

  #submit(send) {
    const text = this.#field.value.trim();
    const files = this.#files;
    if (!text && !files.length) return;
    if (this.#chat.isBusy) {
      this.#hasSentTooEarly = true;
      this.update();
      return;
    }
    find("form").reset();
    fitHeight(this.#field);
    this.#lostFileNames = [];
    this.#setFiles([]);
    send(text, files);
  }

  #setFiles(files) {
    this.#files = files;
    this.#fileList.replaceChildren(...files.map(file => this.#drawFile(file)));
    this.update();
  }

  #drawFile(file) {
    const remove = button("close", "", () => {
      this.#setFiles(this.#files.filter(other => other !== file));
      find("#attach").focus();
    });
    remove.ariaLabel = `Remove ${file.name}`;
    return element("li", "", Object.assign(element("span", "", file.name), {title: file.name}), remove);
  }

  #save() {
    const fileNames = [...this.#lostFileNames, ...this.#files.map(file => file.name)];
    saveDraft(this.#chat, {text: this.#field.value, fileNames});
  }
}
