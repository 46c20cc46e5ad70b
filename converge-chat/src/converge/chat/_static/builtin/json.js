// Reads JSON without rounding. JavaScript's numbers are exact only up to 2 ** 53, and many ids are larger.

const TOKENS = /\\.|"|(?<![\d.])-?\d{16,}(?![\d.e])/gi;  // an escape, a quote, or a long integer

/** Like `JSON.parse`, but an integer that a number cannot hold becomes the text of its digits. */
export function parseExactly(text) {
  let isInText = false;
  const quoted = text.replace(TOKENS, token => {
    if (token === '"') isInText = !isInText;
    else if (!isInText && !Number.isSafeInteger(Number(token))) return `"${token}"`;
    return token;
  });
  return JSON.parse(quoted);
}
