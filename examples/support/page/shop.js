// What the demo adds to the page of converge-chat: things to try, and a hint on refunds.

import {chat, element, send} from "./page.js";

const suggestions = document.querySelectorAll("aside button");
let isSending = false;  // the chat is busy only once the file has been fetched and read

function updateButtons() {
  for (const button of suggestions) button.disabled = chat.isBusy || isSending;
}

async function fetchSample(name) {
  const response = await fetch(name);
  return new File([await response.blob()], name, {type: "application/pdf"});
}

for (const button of suggestions) {
  button.onclick = async event => {
    if (event.detail > 1) return;  // a quick answer may end between the halves of a double click
    isSending = true;
    updateButtons();
    try {
      const files = button.dataset.file ? [await fetchSample(button.dataset.file)] : [];
      await send(button.value, files);
    } finally {
      isSending = false;
      updateButtons();
    }
  };
}
updateButtons();

document.addEventListener("drawn", () => {
  updateButtons();
  const hint = element("small", "", "To act as the staff, run “converge dashboard” in examples/support.");
  document.querySelector(".waiting")?.append(hint);
});
