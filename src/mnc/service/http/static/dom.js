// Updates the page in place. Replacing an element or its text would clear the selection and the
// keyboard's focus, and make a screen reader repeat it, so only what has changed is touched.
//
// Names and ids are untrusted input, so they are only ever set as `textContent`.

import { withLocalTimes } from "./text.js";

export const byId = (id) => document.getElementById(id);

// `texts` maps selectors to text.
export function setTexts(parent, texts) {
  for (const [selector, text] of Object.entries(texts)) setText(parent.querySelector(selector), text);
}

function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

// Shows one of the instance's messages, which have commands in backticks and times in UTC.
export function setMessage(element, message) {
  const parts = message ? message.split(/`([^`]+)`/) : [];
  while (element.children.length > parts.length) element.lastChild.remove();
  parts.forEach((part, index) => {
    const isCommand = index % 2 === 1;
    const child = element.children[index] ?? element.appendChild(document.createElement(isCommand ? "code" : "span"));
    setText(child, isCommand ? part : withLocalTimes(part));
  });
}

const shown = new WeakMap(); // for each list, its elements by key

// Makes `list` show one copy of `template` for each item, and calls `fill(element, item)` for each.
// An item keeps its element for as long as `keyOf(item)` stays the same.
export function showList(list, items, { template, keyOf, fill }) {
  const before = shown.get(list) ?? new Map();
  const after = new Map();
  const focused = list.contains(document.activeElement) ? document.activeElement : null;
  for (const item of items) {
    let key = keyOf(item);
    while (after.has(key)) key += "+"; // items may share a key
    const element = before.get(key) ?? byId(template).content.firstElementChild.cloneNode(true);
    after.set(key, element);
    fill(element, item);
  }
  for (const [key, element] of before) if (!after.has(key)) element.remove();
  shown.set(list, after);
  arrange(list, [...after.values()]);
  if (focused && focused !== document.activeElement) restoreFocus(focused, list);
}

// Gives the keyboard's focus back to `element`. If that is gone or hidden, the heading of the section
// around `place` gets the focus, so that the next Tab continues there instead of at the top of the page.
export function restoreFocus(element, place) {
  if (element?.getClientRects().length) return element.focus({ preventScroll: true });
  const heading = place.closest("section").querySelector("h2");
  heading.tabIndex = -1;
  heading.focus({ preventScroll: true });
}

// Moving an element also clears its selection and focus, so the others move around such an element.
function arrange(list, elements) {
  const isInUse = (element) => element.contains(getSelection().anchorNode) || element.contains(document.activeElement);
  elements.forEach((element, index) => {
    while (list.children[index] !== element) {
      if (isInUse(element)) list.append(list.children[index]);
      else list.insertBefore(element, list.children[index] ?? null);
    }
  });
}
