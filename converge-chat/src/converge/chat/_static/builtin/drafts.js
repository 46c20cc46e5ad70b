// Keeps what the user has written in each chat and not sent. It ends with the tab, as others may use this browser.

const NEW_CHAT = "new chat";  // holds the id of a chat that has a draft and no message

/** Return the `text` of a chat's draft, and its `fileNames`. A browser lets no page open those files again. */
export function readDraft(chatId) {
  return read(`draft ${chatId}`) ?? {text: "", fileNames: []};
}

export function saveDraft(chat, draft) {
  const isEmpty = !draft.text && !draft.fileNames.length;
  write(`draft ${chat.id}`, isEmpty ? null : draft);
  const isUnlisted = !chat.messages.length && !chat.isBusy;
  if (isUnlisted && !isEmpty) write(NEW_CHAT, chat.id);
  else if (newChatWithDraft() === chat.id && (isEmpty || chat.messages.length)) write(NEW_CHAT, null);
}

export function deleteDraft(chatId) {
  write(`draft ${chatId}`, null);
}

/** Return the id of the chat that "New chat" has to open, or null. No list has it, so its draft would be lost. */
export const newChatWithDraft = () => read(NEW_CHAT);

// One site may serve several chats.
const keyOf = name => `converge ${new URL(".", location).pathname} ${name}`;

function read(name) {
  try {
    return JSON.parse(sessionStorage.getItem(keyOf(name)));
  } catch {  // the browser's settings forbid storage
    return null;
  }
}

function write(name, value) {
  try {
    sessionStorage.removeItem(keyOf(name));  // first, so that a full storage leaves no outdated draft
    if (value !== null) sessionStorage.setItem(keyOf(name), JSON.stringify(value));
  } catch (error) {
    console.warn("The draft will not outlast a reload.", error);
  }
}
