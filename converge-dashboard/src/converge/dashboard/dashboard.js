// The server renders each page and sends it again when it changes. This patches it in, and handles keys and actions.

const RECONNECT_MS = 500;
const SEARCH_DELAY_MS = 150;
const TOAST_MS = 6000;
const SHORTCUTS = { a: "approve", d: "deny", r: "retry", l: "release", c: "cancel" };

const $ = (selector) => document.querySelector(selector);
const $$ = (selector, root = document) => [...root.querySelectorAll(selector)];
const KEY_ITEM = `key:${location.pathname}`; // one site may serve several dashboards
// A proxy may need the Authorization header for itself. Releases up to 0.3 kept one "key" for the whole site.
const authorization = () => ({ "X-Converge-Key": localStorage.getItem(KEY_ITEM) ?? localStorage.getItem("key") ?? "" });

let connection, searchTimer, toastTimer;
let isCounting = false;

// -- following the server

function navigate(focus = "main") {
  if (location.hash.startsWith("#key=")) {
    localStorage.setItem(KEY_ITEM, location.hash.slice("#key=".length));
    history.replaceState(null, "", "#/now");
  }
  follow(() => {
    const search = $("[type=search]");
    if (search) search.value = search.defaultValue;
    $(focus).focus();
    scrollTo(0, 0);
  });
}

async function follow(onFirstPage) {
  connection?.abort();
  if (document.hidden) return; // a tab in the background costs the store nothing
  const { signal } = (connection = new AbortController());
  while (!signal.aborted) {
    let problem = "Not connected, so this page may be out of date. Reconnecting…";
    try {
      const response = await fetch(`events/${location.hash.slice(2) || "now"}`, { headers: authorization(), signal });
      if (response.ok) {
        for await (const { html, error } of events(response)) {
          setText($("#problem"), error ?? "");
          if (error) continue;
          show(html);
          onFirstPage?.();
          onFirstPage = null;
        }
      } else if (response.status < 500) {
        problem = await response.text();
      }
    } catch (error) {
      if (signal.aborted) return;
      console.warn(error);
    }
    setText($("#problem"), problem);
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_MS));
  }
}

// EventSource cannot send a header, and a key in a URL would end up in the logs of proxies.
async function* events(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let chunk; !(chunk = await reader.read()).done; ) {
    const complete = (rest + chunk.value).split("\n\n");
    rest = complete.pop();
    for (const event of complete) yield JSON.parse(event.slice("data: ".length));
  }
}

// -- showing a page

function show(html) {
  const next = new DOMParser().parseFromString(html, "text/html").body;
  const focused = document.activeElement;
  showTimes(next);
  patchChildren($("#page"), next);
  if (focused !== document.activeElement) focused.focus({ preventScroll: true }); // moving an element blurs it
  document.title = `${$("h1").textContent} · Converge`;
}

// Reuses the nodes that are there, so that focus, selection and typed text survive an update.
function patchChildren(parent, next) {
  const identity = (node) => `${node.nodeName} ${node.dataset?.key}`;
  const unused = Map.groupBy(parent.childNodes, identity);
  const wanted = [...next.childNodes].map((node) => patch(unused.get(identity(node))?.shift(), node));
  for (const node of [...unused.values()].flat()) node.remove();
  wanted.forEach((node, index) => {
    if (parent.childNodes[index] !== node) parent.insertBefore(node, parent.childNodes[index] ?? null);
  });
}

function patch(node, next) {
  if (!node) return next;
  if (node.isEqualNode(next)) return node;
  if (node.nodeType === Node.TEXT_NODE) return Object.assign(node, { data: next.data });
  for (const name of node.getAttributeNames()) if (!next.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of next.attributes) node.setAttribute(name, value);
  patchChildren(node, next);
  return node;
}

function showTimes(root) {
  for (const time of $$("time", root)) {
    const { at, since } = time.dataset;
    setText(time, at ? clock(new Date(at * 1000), "seconds" in time.dataset) : duration(Date.now() / 1000 - since));
  }
}

function clock(date, withSeconds) {
  const time = date.toTimeString().slice(0, withSeconds ? 8 : 5);
  return date.toDateString() === new Date().toDateString() ? time : `${time} on ${date.toDateString().slice(4)}`;
}

function duration(seconds) {
  const [size, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `${Math.max(0, Math.round(seconds / size))} ${unit}`;
}

function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// -- actions

async function act(button) {
  const action = JSON.parse(button.dataset.action); // read now: the page may change behind the dialog
  const route = "ids" in action ? "actions" : "operations";
  let question = `${button.ariaLabel ?? button.textContent}?`;
  let consequence = button.dataset.confirm;
  if (!consequence) return send(route, action);
  if ("selector" in action) {
    if (isCounting) return;
    const page = location.hash;
    isCounting = true;
    toast("Counting…", true, { stays: true });
    const preview = await post("operations", { ...action, preview: true });
    isCounting = false;
    if (!preview.ok) return toast(preview.text, false);
    toast("", true);
    if (page !== location.hash) return;
    const answer = JSON.parse(preview.text);
    question = answer.question;
    consequence = [consequence, "", ...answer.examples].join("\n");
  }
  const canExpire = action.name === "pause";
  $("#question").textContent = question;
  $("#consequence").textContent = consequence;
  $("#confirm").textContent = `Yes, ${button.name}`;
  $("#confirm").onclick = () => {
    const expiry = canExpire ? { seconds: Number($("#seconds").value) || null } : {};
    send(route, { ...action, ...expiry, reason: $("#reason").value || null });
  };
  Object.assign($("#reason"), { value: "", hidden: ["release", "resume"].includes(button.name) });
  Object.assign($("#seconds"), { value: "", hidden: !canExpire });
  $("dialog").showModal();
}

async function send(route, action) {
  if ("selector" in action) toast("Working… This goes on if you leave; Audit shows how far it is.", true, { stays: true });
  const { text, ok } = await post(route, action);
  toast(text, ok);
}

async function post(route, action) {
  try {
    const response = await fetch(route, { method: "POST", headers: authorization(), body: JSON.stringify(action) });
    return { text: await response.text(), ok: response.ok };
  } catch {
    return { text: "The dashboard did not answer. When it is back, check whether this took effect.", ok: false };
  }
}

function toast(text, ok, { stays = false } = {}) {
  Object.assign($("#toast"), { textContent: text, className: ok ? "" : "error" });
  clearTimeout(toastTimer);
  if (!stays) toastTimer = setTimeout(() => setText($("#toast"), ""), TOAST_MS);
}

// -- keyboard

function onKey(event) {
  const { key, target } = event;
  if ($("dialog").open && key === "Enter" && event.repeat) event.preventDefault(); // a held key confirms nothing
  if (event.ctrlKey || event.metaKey || event.altKey || event.isComposing || $("dialog").open) return;
  const rows = $$(".row");
  const row = target.closest(".row");
  if (target.matches("input")) {
    if (!["Enter", "ArrowDown", "Escape"].includes(key)) return;
    if (key === "Enter") finishTyping();
    (rows[0] ?? $("main")).focus();
  } else if (key === "j" || key === "k") {
    rows[Math.max(0, rows.indexOf(row) + (key === "j" ? 1 : -1))]?.focus();
  } else if (key === "Enter" && target === row) {
    (row.querySelector("[data-open]") ?? row.querySelector("a"))?.click();
  } else if (key in SHORTCUTS) {
    row?.querySelector(`button[name=${SHORTCUTS[key]}]`)?.click();
  } else if (/^[1-7]$/.test(key)) {
    $$("nav a")[key - 1]?.click();
  } else if (key === "/") {
    focusSearch();
  } else {
    return;
  }
  event.preventDefault();
}

function focusSearch() {
  if ($("[type=search]")) return $("[type=search]").focus();
  history.pushState(null, "", "#/tasks");
  navigate("[type=search]");
}

function search(text) {
  const query = new URLSearchParams(location.hash.split("?")[1]);
  query.set("q", text);
  query.set("typing", "1"); // a search that reads many tasks waits for Enter
  query.delete("start");
  query.delete("again");
  history.replaceState(null, "", `#/tasks?${query}`);
  clearTimeout(searchTimer);
  searchTimer = setTimeout(() => follow(), SEARCH_DELAY_MS);
}

function finishTyping() {
  const query = new URLSearchParams(location.hash.split("?")[1]);
  if (!query.has("typing")) return;
  query.delete("typing");
  history.replaceState(null, "", `#/tasks?${query}`);
  clearTimeout(searchTimer);
  follow();
}

addEventListener("keydown", onKey);
addEventListener("click", ({ target }) => target.matches("[data-action]") && act(target));
addEventListener("input", ({ target }) => target.type === "search" && search(target.value));
addEventListener("hashchange", () => navigate());
document.addEventListener("visibilitychange", () => follow());
setInterval(() => showTimes(document), 1000);
navigate();
