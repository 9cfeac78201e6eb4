// @ts-check
// Keeps the page current, and marks it as stale when that fails. Every page and form also works without this script.
"use strict";

const REFRESH_MS = 1500;
const STALE_MS = 6000;
const ABORT_MS = 15000;
const TYPING_MS = 150;
/** The longest that a pressed button delays an update. Menus and drags may not report the release. */
const PRESS_MS = 3000;
/** On a touch screen, the click follows the release. */
const RELEASE_MS = 100;
/** Relative to this script, because a proxy may serve the console below a path. */
const LOGIN = new URL("../login?reason=expired", document.querySelector("script")?.src);
/** These attributes hold the user's input. */
const KEPT = ["value", "checked", "selected", "open"];

/** When the request for the content on the screen was sent. */
let loadedAt = Date.now();
let hasFailed = false;
/** @type {AbortController | undefined} */
let pending;
let timer = 0;
/** Until then a click is under way, which would be lost if its target moved. */
let clickEndsAt = 0;

/**
 * Nodes with the same key represent the same thing, so the focus never ends up on another volume's button.
 * @param {Node} node
 */
function key(node) {
  if (!(node instanceof Element)) return node.nodeName;
  const attributes = ["id", "data-key", "name", "href"].map((name) => node.getAttribute(name));
  return [node.nodeName, ...attributes, node instanceof HTMLOptionElement ? node.value : ""].join(" ");
}

/**
 * Changes only what differs, which preserves the focus, the selection, scroll positions and typed text.
 * @param {Node} old
 * @param {Node} fresh
 */
function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (!(old instanceof Element && fresh instanceof Element)) {
    old.nodeValue = fresh.nodeValue;
    return;
  }
  if (fresh.hasAttribute("data-keep")) return;
  for (const name of new Set([...old.getAttributeNames(), ...fresh.getAttributeNames()])) {
    const value = fresh.getAttribute(name);
    if (KEPT.includes(name) || value === old.getAttribute(name)) continue;
    if (value === null) old.removeAttribute(name);
    else old.setAttribute(name, value);
  }
  const unused = [...old.childNodes];
  const keys = unused.map(key);
  const children = [...fresh.childNodes].map((child) => {
    const index = keys.indexOf(key(child));
    if (index < 0) return child;
    keys.splice(index, 1);
    const [match] = unused.splice(index, 1);
    update(match, child);
    return match;
  });
  for (const child of unused) child.remove();
  children.forEach((child, index) => {
    if (old.childNodes[index] !== child) old.insertBefore(child, old.childNodes[index] ?? null);
  });
}

/** The address of this page with the current input of its live form, from which the server derives previews. */
function address() {
  const form = document.querySelector("form[data-live]");
  if (!(form instanceof HTMLFormElement)) return location.href;
  const query = new URLSearchParams();
  for (const [name, value] of new FormData(form)) {
    if (name === "csrf" || name === "confirm") continue;
    // Addresses are short and get into the logs of proxies, so they say only that such a field has a value.
    const isWithheld = form.querySelector(`:is(textarea, [type=password])[name="${CSS.escape(name)}"]`) !== null;
    query.append(name, isWithheld && value !== "" ? "-" : String(value));
  }
  return `${form.getAttribute("action")}?${query}`;
}

function markStale() {
  const isStale = hasFailed || Date.now() - loadedAt > STALE_MS;
  document.documentElement.classList.toggle("disconnected", isStale);
  const title = document.title.replace(/^Stale: /, "");
  if (isStale !== (title !== document.title)) document.title = isStale ? `Stale: ${title}` : title;
}

/** @param {string} html */
function show(html) {
  const page = new DOMParser().parseFromString(html, "text/html");
  const focused = document.activeElement;
  // An error may be temporary, so it appears above the form and does not discard the user's input.
  const form = document.querySelector("form.action");
  if (form && !page.querySelector("form.action")) page.getElementById("page")?.append(form.cloneNode(true));
  for (const old of document.querySelectorAll("[data-refresh]")) {
    const fresh = page.getElementById(old.id);
    if (!fresh) throw new Error("the response is not a page of the console");
    update(old, fresh);
  }
  document.title = page.title;
  document.body.className = page.body.className;
  // A row loses the focus when it moves.
  if (focused instanceof HTMLElement && focused !== document.activeElement) focused.focus({ preventScroll: true });
}

async function refresh() {
  if (document.hidden) return;
  const request = (pending = new AbortController());
  const limit = setTimeout(() => request.abort(), ABORT_MS);
  const sentAt = Date.now();
  try {
    const response = await fetch(address(), { headers: { "x-refresh": "1" }, signal: request.signal });
    if (response.status === 401) return location.assign(LOGIN);
    if (response.status >= 500) throw new Error(response.statusText);
    const html = await response.text();
    while (performance.now() < clickEndsAt) await new Promise((resume) => setTimeout(resume, RELEASE_MS));
    request.signal.throwIfAborted();
    show(html);
    [loadedAt, hasFailed] = [sentAt, false];
  } catch {
    if (pending === request) hasFailed = true;
  }
  clearTimeout(limit);
  markStale();
  if (pending === request) schedule(REFRESH_MS);
}

/** @param {number} delay */
function schedule(delay) {
  pending?.abort();
  pending = undefined;
  clearTimeout(timer);
  timer = setTimeout(refresh, delay);
}

if (document.querySelector("[data-refresh]")) {
  // A host that hangs causes no error, so the age is checked independently of the requests.
  setInterval(markStale, 500);
  schedule(REFRESH_MS);
  document.addEventListener("visibilitychange", () => {
    markStale();
    schedule(0);
  });
  document.addEventListener("pointerdown", () => (clickEndsAt = performance.now() + PRESS_MS));
  for (const type of ["pointerup", "pointercancel"]) {
    document.addEventListener(type, () => (clickEndsAt = performance.now() + RELEASE_MS));
  }
  document.addEventListener("input", (event) => {
    const form = event.target instanceof Element ? event.target.closest("form[data-live]") : null;
    if (!form) return;
    if (form.getAttribute("method") === "get") history.replaceState(null, "", address());
    schedule(TYPING_MS);
  });
}
