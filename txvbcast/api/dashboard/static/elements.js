// DOM helpers. Strings are always inserted as text, because names, keys and reasons are untrusted.

export const find = (id) => document.getElementById(id);

/** Make control characters visible, except for those that match `keep`. Bidi controls would reorder nearby text. */
export const visible = (text, keep = /^$/) =>
  String(text).replace(/[\p{Cc}\p{Bidi_Control}]/gu, (each) => (keep.test(each) ? each : escaped(each)));

export function escaped(character) {
  const code = character.codePointAt(0);
  return code < 0x80 ? `\\x${code.toString(16).padStart(2, '0')}` : `\\u{${code.toString(16)}}`;
}

const LAYOUT = /[\n\t]/;

/** Create an element with the given classes and children. */
export function make(tag, classes = '', ...children) {
  const element = document.createElement(tag);
  if (classes) element.className = classes;
  element.append(...children.map((each) => (each instanceof Node ? each : visible(each, LAYOUT))));
  return element;
}

const shown = new WeakMap();

/**
 * Replace the children of `parent` with `build()`, but only if `inputs` changed, to preserve the selection. The focus
 * passes to the new element with the same `data-focus`, or otherwise to `parent`.
 */
export function show(parent, inputs, build) {
  const key = JSON.stringify(inputs);
  if (shown.get(parent) === key) return;
  shown.set(parent, key);
  const focused = parent.contains(document.activeElement) && document.activeElement;
  parent.replaceChildren(...build());
  if (!focused) return;
  const successor = [...parent.querySelectorAll('[data-focus]')].find((each) => each.dataset.focus === focused.dataset.focus);
  (successor ?? parent).focus({ preventScroll: true });
}

export function setText(element, text) {
  const safe = visible(text ?? '', LAYOUT);
  if (element.textContent !== safe) element.textContent = safe;
}
