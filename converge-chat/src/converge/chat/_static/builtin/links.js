// Decides what becomes of an address that a model has written: a link, a text, or nothing.

import {element} from "./dom.js";

const MAX_URL_CHARS = 4000;  // a longer address is only text
const LINKED_PROTOCOLS = ["http:", "https:", "mailto:", "tel:"];
const SCRIPT_OR_DATA = /^(javascript|vbscript|data|blob):/i;

/** Return an empty link to this address, or an empty `span` if the page does not link to it. */
export function drawLink(href) {
  if (!isLinked(href)) return element("span", "");
  const url = new URL(href, document.baseURI).href;
  return Object.assign(element("a", ""), {href: url, title: url, target: "_blank", rel: "noopener noreferrer"});
}

/** Return whether this address may be shown as text. */
export const isHarmless = href => !SCRIPT_OR_DATA.test(href);

function isLinked(href) {
  if (!href || href.length > MAX_URL_CHARS || !URL.canParse(href, document.baseURI)) return false;
  const url = new URL(href, document.baseURI);
  return LINKED_PROTOCOLS.includes(url.protocol) && !namesThread(href, url);
}

/** Return whether a relative address, such as `#returns`, leads to this page, which takes its fragment for a thread. */
function namesThread(href, url) {
  const pageOf = ({origin, pathname}) => origin + pathname.replace(/index\.html$/, "");
  const isRelative = !URL.canParse(href);
  return isRelative && href.includes("#") && pageOf(url) === pageOf(location);
}
