// Saves results as files. The name of a file that may lack events contains `incomplete`.

import { messageOf } from './api.js';
import { element } from './dom.js';
import { toEvent } from './event.js';
import { counted } from './format.js';

/** The browser holds the whole file in memory, so larger results need `eventstream search`. */
const EVENTS_MAX = 500_000;
const CHARACTERS_MAX = 200_000_000;
const FIELDS_MAX = 100;
const BYTE_ORDER_MARK = '\uFEFF';

/**
 * Quotes a cell as RFC 4180 describes, and keeps a spreadsheet from running text as a formula, as `search --csv` does.
 * @param {unknown} value
 */
function csvCell(value) {
  if (typeof value === 'number' || value === undefined || value === null) return `${value ?? ''}`;
  // A spreadsheet that expects another separator ignores the quotes, and so starts a new cell after each of these.
  const parts = (typeof value === 'string' ? value : JSON.stringify(value)).split(/(?<=[;\t\r\n])/);
  const isFormula = (/** @type {string} */ part, /** @type {number} */ at) => /^[\s\p{Cc}"]*[=+\-@＝＋－＠]/u.test(part) || (at === 0 && /^[\t\r\n]/.test(part));
  const text = parts.map((part, at) => (isFormula(part, at) ? `'${part}` : part)).join('');
  return /[;\t\r\n,"]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
}

/** @param {unknown[]} values */
export const csvLine = (values) => `${values.map(csvCell).join(',')}\r\n`;

/** @param {string} name @param {'csv' | 'jsonl'} format @param {boolean} isComplete @param {string[]} lines */
export function save(name, format, isComplete, lines) {
  // Without the mark, Excel does not read the file as UTF-8.
  const href = URL.createObjectURL(new Blob(format === 'csv' ? [BYTE_ORDER_MARK, ...lines] : lines, { type: 'application/octet-stream' }));
  element('a', { href, download: `${name}${isComplete ? '' : '-incomplete'}.${format}` }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/**
 * Returns a column for each field. An event with further content also fills `payload`.
 * @param {string[]} texts The lines of the events.
 */
function eventsAsCsv(texts) {
  /** @type {Set<string>} */
  const names = new Set();
  for (const text of texts) for (const name of toEvent(JSON.parse(text)).fields.keys()) if (names.size < FIELDS_MAX) names.add(name);
  const titles = new Set(['received', 'topic', 'payload']);
  // A sender's field must not take the header of the real time or topic, nor that of another field.
  const head = [...names].map((name) => {
    let title = name;
    while (titles.has(title)) title = `payload.${title}`;
    titles.add(title);
    return title;
  });
  return [csvLine(['received', 'topic', ...head, 'payload']), ...texts.map((text) => {
    const { ms, topic, payload, fields } = toEvent(JSON.parse(text));
    const isCovered = fields.size > 0 && [...fields.keys()].every((name) => names.has(name));
    return csvLine([new Date(ms).toISOString(), topic, ...[...names].map((name) => fields.get(name)), isCovered ? null : payload]);
  })];
}

/** @param {string[]} texts The lines of the events. @param {'csv' | 'jsonl'} format */
export const saveLines = (texts, format, isComplete = true) => save('events', format, isComplete, format === 'csv' ? eventsAsCsv(texts) : texts.map((text) => `${text}\n`));

/**
 * Saves all events of a search, oldest first.
 * @param {object} search @param {'csv' | 'jsonl'} format @param {import('./search.js').Searches} searches
 */
export async function saveEvents(search, format, searches) {
  /** @type {string[]} */
  const texts = [];
  const stop = new AbortController();
  let characterCount = 0;
  const isComplete = await searches.read(search, {}, (line, text) => {
    if (!line.topic) return;
    characterCount += text.length;
    if (texts.length === EVENTS_MAX || characterCount > CHARACTERS_MAX) {
      stop.abort();
      throw new Error('that is the most that a browser can hold; use `eventstream search` for more');
    }
    texts.push(text);
  }, stop.signal).then((end) => end.incomplete.length === 0, (error) => {
    searches.notify('warning', `The download has only the first ${counted(texts.length, 'event')}: ${messageOf(error)}`);
    return false;
  });
  if (!searches.signal.aborted) saveLines(texts, format, isComplete);
}
