// The files of a message: reading, drawing and saving them, and telling the user which one is in the way.

import {button, element} from "./dom.js";

const TOO_LARGE = 413;
const IMAGE = /^data:image\/(gif|jpeg|png|webp);base64,/;
const SAVING_MS = 60_000;  // for which a browser may still need the address of a file that it saves

export const isFile = part => part.type === "file";

/** Return the part of a message for a `File`, or null if it has been moved or changed since it was chosen. */
export function filePart(file) {
  return new Promise(resolve => {
    const reader = new FileReader();
    reader.onload = () => resolve({type: "file", filename: file.name, mediaType: file.type, url: reader.result});
    reader.onerror = () => resolve(null);
    reader.readAsDataURL(file);
  });
}

/** Return the nodes of a file part: its picture if it has one, and its name, which saves the file. */
export function drawFile(part) {
  const name = part.filename || "A file";
  const label = element("p", "file", drawName(part.url, name));
  if (!IMAGE.test(part.url)) return [label];
  return [Object.assign(element("img", "picture"), {src: part.url, alt: name}), label];
}

function drawName(url, name) {
  const title = `Save “${name}”`;
  if (url.startsWith("data:")) return Object.assign(button("", name, () => save(url, name)), {title});
  const isOurs = URL.canParse(url, document.baseURI) && new URL(url, document.baseURI).origin === location.origin;
  // With `download`, the chat stays open even if the server refuses.
  return isOurs ? Object.assign(element("a", "", name), {href: url, download: name, title}) : name;
}

function save(dataUrl, name) {
  const bytes = Uint8Array.from(atob(dataUrl.slice(dataUrl.indexOf(",") + 1)), char => char.charCodeAt(0));
  // A blob has the origin of this page. With its own type, an HTML or SVG file could run scripts there.
  const href = URL.createObjectURL(new Blob([bytes], {type: "application/octet-stream"}));
  Object.assign(element("a", ""), {href, download: name}).click();
  setTimeout(() => URL.revokeObjectURL(href), SAVING_MS);
}

/** Return `files` without the refused one. If several have its name, all stay, and the user removes the right one. */
export function withoutRefused(files, refusedName) {
  const others = files.filter(file => file.name !== refusedName);
  return others.length === files.length - 1 ? others : files;
}

/** Return the text of a refusal of these parts. A request that is too large is refused unread, so no file is named. */
export function explainRefusal(refusal, parts) {
  const [largest] = parts.toSorted((part, other) => bytesOf(other) - bytesOf(part));
  const needsName = refusal.status === TOO_LARGE && !refusal.fileName && isFile(largest);
  if (!needsName) return refusal.message;
  const megabytes = Math.ceil(bytesOf(largest) / 100_000) / 10;
  return `${refusal.message.replace(/\.$/, "")}. The largest file is “${largest.filename}”, with ${megabytes} MB.`;
}

function bytesOf(part) {
  if (!isFile(part)) return part.text?.length ?? 0;
  const base64Chars = part.url.length - part.url.indexOf(",") - 1;
  const padding = part.url.slice(-2).split("=").length - 1;
  return base64Chars * 3 / 4 - padding;
}
