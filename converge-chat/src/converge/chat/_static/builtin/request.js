// Sends a request to the chat's routes, and puts its failure into words that a customer can read.

const UNAVAILABLE = [502, 503, 504];  // as while a server behind a proxy restarts, or the store is down
const LOGGED_OUT = "You are not logged in. Log in and try again.";
const REFUSALS = {
  401: LOGGED_OUT,
  403: "You are not allowed to do this. You may have to log in again.",
  409: "This chat has changed in the meantime. Please try again.",
  413: "This message is too large. Send less text, or smaller files.",
  415: "This type of file is not supported.",
  429: "There were too many requests. Please wait a moment, and try again.",
};
const FAILURE = "Sorry, something went wrong. Please try again.";
const MAX_TEXT_CHARS = 400;
const TECHNICAL = /\$\.\w|[{<]|[\da-f]{8}-?[\da-f]{4}-?[\da-f]{4}/i;  // a JSON path, JSON, HTML or an id

/** The server will not take a request, however often it is sent. */
export class Refusal extends Error {
  constructor(text, status, fileName = null) {
    super(text);
    this.status = status;
    this.fileName = fileName;  // of the file that is at fault, if the server has named one
  }
}

/** Return the response. Throws a `Refusal`, or another error if a later attempt may succeed. */
export async function request(url, options) {
  const headers = {...options?.headers, "Converge-Waiting": "true"};  // asks to be told of a wait for the staff
  const response = await fetch(url, {...options, headers});
  if (UNAVAILABLE.includes(response.status)) throw new Error("the server is not available");
  const refusedFile = response.headers.get("converge-refused-file");
  // This text is the chat's own, even if the name of the file looks technical.
  if (refusedFile) throw new Refusal(await response.text(), response.status, decodeURIComponent(refusedFile));
  if (!response.ok) throw new Refusal(await reasonOf(response), response.status);
  // No route answers with a page, but a proxy may lead to its login form.
  if (hasType(response, "text/html") && response.status !== 204) throw new Refusal(LOGGED_OUT, response.status);
  return response;
}

/** Return what to tell the user about an error of `request`. */
export function explain(error) {
  return error instanceof Refusal ? error.message : "The server cannot be reached. Please try again.";
}

/** Return the server's own reason if it is in plain words. A proxy or a crash may have written the response instead. */
async function reasonOf(response) {
  const isExplained = response.status < 500 && hasType(response, "text/plain");
  const text = isExplained ? (await response.text()).trim() : "";
  const isReadable = text && text.length <= MAX_TEXT_CHARS && !TECHNICAL.test(text);
  return isReadable ? text : REFUSALS[response.status] ?? FAILURE;
}

function hasType(response, mediaType) {
  return response.headers.get("content-type")?.startsWith(mediaType);
}
