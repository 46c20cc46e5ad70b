// What the demo adds to the page of converge-chat: things to try, and a hint on refunds.

import {chat, element, send} from "./page.js";

const suggestions = document.querySelectorAll("aside button");

for (const button of suggestions) {
  button.disabled = chat.isBusy;
  button.onclick = async () => {
    const files = [];
    if (button.dataset.file) {
      const sample = await fetch(button.dataset.file);
      files.push(new File([await sample.blob()], button.dataset.file, {type: "application/pdf"}));
    }
    send(button.value, files);
  };
}

document.addEventListener("drawn", () => {
  for (const button of suggestions) button.disabled = chat.isBusy;
  const hint = element("small", "", "To act as the staff, run “converge dashboard” in examples/support.");
  document.querySelector(".waiting")?.append(hint);
});
