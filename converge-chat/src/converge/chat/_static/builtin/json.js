// Reads JSON without rounding. JavaScript's numbers are exact only up to 2 ** 53, and many ids are larger.

const TOKENS = /\\.|"|(?<![\d.])-?(?:\d{16,}(?:\.\d+)?|\d(?:\.\d+)?e\+?\d+)/g;  // an escape, a quote, or a large number

/** Like `JSON.parse`, but a number beyond 2 ** 53 becomes the text that the server has written. */
export function parseExactly(text) {
  let isInText = false;
  const quoted = text.replace(TOKENS, token => {
    if (token === '"') isInText = !isInText;
    else if (!isInText && Math.abs(Number(token)) > Number.MAX_SAFE_INTEGER) return `"${token}"`;
    return token;
  });
  return JSON.parse(quoted);
}
