// The Copy button.

import {button, element} from "./dom.js";

const CONFIRMATION_MS = 1500;

/** Return a button that copies what `textOf(button)` returns. */
export function copyButton(textOf) {
  return button("copy", "Copy", async node => {
    node.textContent = await copy(textOf(node)) ? "Copied" : "Not copied";
    setTimeout(() => node.textContent = "Copy", CONFIRMATION_MS);
  });
}

async function copy(text) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {  // there is no `clipboard` on a page that another machine serves without TLS
    return copyFromField(text);
  }
}

function copyFromField(text) {
  const focused = document.activeElement;
  const field = element("textarea", "");
  field.value = text;
  field.readOnly = true;  // or a phone would open its keyboard
  Object.assign(field.style, {position: "fixed", top: 0, opacity: 0});
  document.body.append(field);
  field.select();
  const isCopied = document.execCommand("copy");
  field.remove();
  focused.focus({preventScroll: true});
  return isCopied;
}
