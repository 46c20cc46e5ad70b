// Draws a card, which is any JSON value that code has written into the thread, as a table.

import {inWords} from "./calls.js";
import {element} from "./dom.js";

const PREFIX = "data-";
const MAX_DEPTH = 3;  // deeper values are shown as JSON, because each level takes some of the width
const MAX_COLUMNS = 30;  // records that share few keys would make a huge table of empty cells

/** Return whether this part or chunk is a card. A transient chunk only tells the page of a state. */
export const isCard = part => part.type.startsWith(PREFIX) && !part.transient;

export function drawCard(part) {
  const kind = part.type.slice(PREFIX.length);
  const content = element("div", "content", drawValue(part.data, 0));
  const card = element("figure", "card", element("figcaption", "", inWords(kind)), content);
  card.dataset.card = kind;
  return card;
}

const isRecord = value => typeof value === "object" && value !== null && !Array.isArray(value);

function drawValue(value, depth) {
  if (value === null || value === undefined) return "";
  if (typeof value === "boolean") return value ? "Yes" : "No";
  if (typeof value !== "object") return String(value);
  if (!Object.keys(value).length) return element("i", "", "empty");
  if (depth === MAX_DEPTH) return JSON.stringify(value);
  const rows = rowsOf(value, depth + 1).map(cells => element("tr", "", ...cells));
  return element("table", "", element("tbody", "", ...rows));
}

/** Return the cells of each row, for a record or an array. */
function rowsOf(value, depth) {
  const cell = content => element("td", typeof content === "number" ? "number" : "", drawValue(content, depth));
  if (isRecord(value)) return Object.entries(value).map(([key, field]) => [drawHeader(key, "row"), cell(field)]);
  if (value.every(Array.isArray)) return value.map(row => row.map(cell));
  const keys = value.every(isRecord) ? [...new Set(value.flatMap(Object.keys))] : [];
  if (!keys.length || keys.length > MAX_COLUMNS) return value.map(item => [cell(item)]);
  const fieldOf = (record, key) => Object.hasOwn(record, key) ? record[key] : null;
  const headers = keys.map(key => {
    const header = drawHeader(key, "col");
    if (value.some(record => typeof record[key] === "number")) header.className = "number";
    return header;
  });
  return [headers, ...value.map(record => keys.map(key => cell(fieldOf(record, key))))];
}

// A key may be data, such as "iPhone", so it stays as it was written.
function drawHeader(key, scope) {
  return Object.assign(element("th", "", key), {scope});
}
