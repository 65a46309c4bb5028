// Shows keys and values so that different ones look different. An escape is marked, unlike text that resembles one.

import { escaped, make } from './elements.js';

// The node sends a byte that is not UTF-8 as \xNN, and doubles each backslash.
const IN_VALUES = /\\\\|\\x[0-9a-f]{2}|(?![\n\t])[\p{Cc}\p{Bidi_Control}]/gu;
const IN_KEYS = /\\\\|\\x[0-9a-f]{2}|[\p{Cc}\p{Z}\p{Default_Ignorable_Code_Point}]/gu;

/** Return the nodes that show a key, with a mark for each space, and with other blank or invisible characters escaped. */
export const speltKey = (key) => nodesOf(parts(key, IN_KEYS));

export const speltValue = (value) => nodesOf(parts(value, IN_VALUES));

const nodesOf = (found) => found.map(([kind, text]) => (kind ? make('span', kind, text) : text));

/** Split `text` into pairs of a class and a string. Adjacent escapes share a pair, because a value may be all binary. */
function parts(text, special) {
  const found = [];
  const add = (kind, part) => {
    if (kind !== 'space' && found.at(-1)?.[0] === kind) found.at(-1)[1] += part;
    else if (part) found.push([kind, part]);
  };
  let end = 0;
  for (const { 0: match, index } of text.matchAll(special)) {
    add('', text.slice(end, index));
    if (match === '\\\\') add('', '\\');
    else if (match === ' ') add('space', match);
    else add('escape', match.startsWith('\\') ? match : escaped(match));
    end = index + match.length;
  }
  add('', text.slice(end));
  return found;
}
