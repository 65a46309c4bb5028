// Makes elements. Text goes in as text: names, keys and reasons are other people's words.

export const find = (id) => document.getElementById(id);

/** An element with classes, and with other elements and texts in it. */
export function make(tag, classes = '', ...inside) {
  const element = document.createElement(tag);
  if (classes) element.className = classes;
  element.append(...inside.map((each) => (each instanceof Node ? each : String(each))));
  return element;
}

const shown = new WeakMap();

/** Have `parent` hold what `build` returns, and leave it alone while `facts` are the same: focus and selection stay. */
export function show(parent, facts, build) {
  const key = JSON.stringify(facts);
  if (shown.get(parent) === key) return;
  shown.set(parent, key);
  parent.replaceChildren(...build());
}

export function say(element, text) {
  if (element.textContent !== text) element.textContent = text;
}
