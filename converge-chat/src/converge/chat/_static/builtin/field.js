// How a field for a message behaves: it grows with its text, and Enter sends.

const SAFARI_IME_KEY = 229;  // Safari ends a composition before it reports the Enter that has ended it

/** Return whether the keyboard is on the screen, where Shift+Enter does not exist. */
export const isTouchScreen = () => matchMedia("(hover: none) and (pointer: coarse)").matches;

export function setUpField(field, onSend) {
  field.addEventListener("input", () => fitHeight(field));
  field.addEventListener("keydown", event => {
    const isComposing = event.isComposing || event.keyCode === SAFARI_IME_KEY;
    const isNewLine = event.shiftKey || isTouchScreen();
    if (event.key !== "Enter" || isComposing || isNewLine) return;
    event.preventDefault();
    if (!event.repeat) onSend();
  });
}

export function fitHeight(field) {
  if (!(field instanceof HTMLTextAreaElement)) return;
  field.style.height = "auto";
  field.style.height = `${field.scrollHeight + field.offsetHeight - field.clientHeight}px`;
}
