// The files of a message: reading them, and telling the user which one is in the way.

const TOO_LARGE = 413;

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
