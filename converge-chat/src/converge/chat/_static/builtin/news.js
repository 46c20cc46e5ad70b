// Asks the server at intervals whether any of the user's chats has a new message or post.

const INTERVAL_MS = 3000;
const TIMEOUT_MS = 20_000;  // a request that hangs must not end the polling
const UNCHANGED = 204;
const UNAUTHORIZED = 401;

/** Keep `chat` and `threadList` up to date while the page is visible and idle. A custom page may have no list. */
export function pollForNews(chat, threadList) {
  let version = "";  // of the list of chats, when the page last had everything
  let isPolling = false;

  async function fetchNews() {
    const url = `chat?since=${threadList?.isAnsweringElsewhere ? "" : encodeURIComponent(version)}`;
    try {
      const response = await fetch(url, {signal: AbortSignal.timeout(TIMEOUT_MS)});
      if (response.status === UNAUTHORIZED) await chat.catchUp();  // which clears the page after a logout
      if (!response.ok || response.status === UNCHANGED) return null;
      return {threads: await response.json(), headers: response.headers};
    } catch {
      return null;  // the user has asked for nothing, so there is nothing to report. The next poll tries again.
    }
  }

  setInterval(async () => {
    if (isPolling || document.hidden || (chat.isBusy && !chat.waitsFor)) return;
    isPolling = true;
    try {
      const news = await fetchNews();
      if (!news) return;
      threadList?.show(news.threads, news.headers);
      if (await chat.catchUp()) version = news.headers.get("converge-version") ?? "";
    } finally {
      isPolling = false;
    }
  }, INTERVAL_MS);
}
