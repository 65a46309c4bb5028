// DOM helpers. Strings are always inserted as text, because names, keys and reasons are untrusted.

export const find = (id) => document.getElementById(id);

/** Create an element with the given classes and children. */
export function make(tag, classes = '', ...children) {
  const element = document.createElement(tag);
  if (classes) element.className = classes;
  element.append(...children.map((each) => (each instanceof Node ? each : String(each))));
  return element;
}

const shown = new WeakMap();

/** Replace the children of `parent` with `build()`, but only if `inputs` changed, to preserve focus and selection. */
export function show(parent, inputs, build) {
  const key = JSON.stringify(inputs);
  if (shown.get(parent) === key) return;
  shown.set(parent, key);
  parent.replaceChildren(...build());
}

export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}
