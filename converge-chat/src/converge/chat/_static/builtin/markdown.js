// Turns a model's Markdown into nodes. markdown-it only tokenizes: no HTML is made or parsed, and nothing is loaded.

import MarkdownIt from "../vendor/markdown-it-15.2.2.js";
import {copyButton} from "./copy.js";
import {element} from "./dom.js";
import {drawLink, isHarmless} from "./links.js";

// A text beyond one of these limits is shown as it was written, because it could freeze or crash the tab.
const MAX_CHARS = 100_000;
const MAX_TOKENS = 30_000;
const MAX_PARAGRAPH_TOKENS = 2000;  // the time to lay out a paragraph grows with the square of its nodes
const MAX_DEPTH = 40;

const PLAIN_TAGS = new Set(["blockquote", "em", "li", "p", "s", "strong", "table", "tbody", "thead", "tr", "ul"]);

const tokenizer = new MarkdownIt({html: false, linkify: true});
tokenizer.linkify.set({fuzzyLink: false, fuzzyEmail: false});  // "setup.py" is not an address
tokenizer.validateLink = () => true;  // `drawLink` decides, and a link that it refuses keeps its label
// Short rows of a table are filled up, so a small text can make millions of tokens. Counting afterwards is too late.
tokenizer.block.State = class extends tokenizer.block.State {
  push(...description) {
    if (this.tokens.length > MAX_TOKENS) throw new RangeError("too many tokens");
    return super.push(...description);
  }
};

/** Return the node of a text, which may be unfinished. */
export function drawMarkdown(text) {
  try {
    return build(tokenize(text));
  } catch {
    return element("p", "text", text);
  }
}

function tokenize(text) {
  if (text.length > MAX_CHARS) throw new RangeError("too long");
  const blocks = tokenizer.parse(text, {});
  if (blocks.some(token => token.children?.length > MAX_PARAGRAPH_TOKENS)) throw new RangeError("too many tokens");
  const tokens = blocks.flatMap(token => token.type === "inline" ? token.children : token);
  if (tokens.length > MAX_TOKENS) throw new RangeError("too many tokens");
  return tokens.filter(token => !token.hidden);  // the paragraphs of a tight list
}

function build(tokens) {
  const root = element("div", "text markdown");
  root.dir = "auto";
  const open = [root];
  const links = new Map();  // the token of each node that stands for a link
  for (const token of tokens) {
    const parent = open.at(-1);
    if (token.nesting < 0) {
      open.pop();
    } else if (token.nesting > 0) {
      const node = container(token);
      parent.append(token.tag === "table" ? element("div", "table", node) : node);  // a wide table scrolls
      open.push(node);
      if (token.type === "link_open") links.set(node, token);
      if (open.length > MAX_DEPTH) throw new RangeError("nested too deeply");
    } else {
      parent.append(leaf(token));
    }
  }
  addAddresses(links);
  return root;
}

/** Write out each harmless address that the user could not get otherwise: it is no link, or its link has no label. */
function addAddresses(links) {
  for (const [node, token] of links) {
    const href = token.attrGet("href");
    const label = node.textContent;
    const isClickable = node.matches("a") && label;
    const isOwnLabel = token.info === "auto";
    if (!href || isClickable || isOwnLabel || !isHarmless(href)) continue;
    const address = tokenizer.normalizeLinkText(href);
    if (address !== label) node.append(label ? ` (${address})` : address);
  }
}

function container(token) {
  switch (token.type) {
    case "link_open":
      return drawLink(token.attrGet("href"));
    case "heading_open":  // the page has the higher levels
      return element(["h1", "h2"].includes(token.tag) ? "h3" : "h4", "");
    case "ordered_list_open":
      return Object.assign(element("ol", ""), {start: token.attrGet("start") ?? 1});
    case "th_open":
    case "td_open":
      return element(token.tag, token.attrGet("style")?.replace("text-align:", "align-"));
    default:
      return element(PLAIN_TAGS.has(token.tag) ? token.tag : "span", "");
  }
}

function leaf(token) {
  switch (token.type) {
    case "fence":
    case "code_block":
      return codeBlock(token);
    case "code_inline":
      return element("code", "", token.content);
    case "softbreak":  // in a chat, a new line is meant as one
    case "hardbreak":
      return element("br", "");
    case "hr":
      return element("hr", "");
    case "image":  // only its description: loading it would tell its host whatever the model put into the address
      return (token.children ?? []).map(child => child.content).join("");
    default:
      return token.content;
  }
}

function codeBlock(token) {
  const [language] = token.info.trim().split(/\s/);
  const copy = copyButton(node => node.closest(".code").querySelector("pre").textContent);
  const code = element("pre", "", element("code", "", token.content.replace(/\n$/, "")));
  return element("div", "code", element("div", "actions", element("small", "", language), copy), code);
}
