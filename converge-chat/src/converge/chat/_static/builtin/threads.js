// The list of the user's earlier chats.

import {element, updateChildren} from "./dom.js";

export class ThreadList {
  #node;
  #chat;
  #latestId;  // of the thread at the top
  #answerId = null;  // of the chat's last answer when the list was last considered

  constructor(node, chat) {
    this.#node = node;
    this.#chat = chat;
    // The link of the open chat loads no page, so nothing else would close the list on a phone.
    node.onclick = event => event.target.closest("a") && node.closest(":popover-open")?.hidePopover();
  }

  /** Fetch the list once the chat has loaded, and again when a new answer has changed its order or a title. */
  update() {
    const {id, isBusy, messages} = this.#chat;
    const last = messages.at(-1);
    const awaitsServer = isBusy && last?.role !== "assistant";
    if (awaitsServer || last?.id === this.#answerId) return;
    this.#answerId = last?.id;
    const mayHaveNewTitle = messages.length <= 2;
    if (mayHaveNewTitle || this.#latestId !== id) this.#fetch();
  }

  async #fetch() {
    let threads;
    try {
      threads = await (await fetch("chat")).json();
    } catch {
      return;  // the chat reports a server in trouble, and its next answer fetches the list again
    }
    if (!Array.isArray(threads)) return;
    this.#latestId = threads[0]?.id;
    updateChildren(this.#node, threads.map(thread => this.#draw(thread)));
  }

  #draw({id, title}) {
    const link = element("a", "", title || "Untitled chat");
    Object.assign(link, {href: `#${encodeURIComponent(id)}`, title, dir: "auto"});
    if (id === this.#chat.id) link.ariaCurrent = "page";
    return element("li", "", link);
  }
}
