// Keeps the lists that a filter names as `@name`. They are too long for the address, so they stay in the browser's tab.

const BYTES_MAX = 900_000;

/**
 * Stores a file as a list, and returns its name.
 * @param {File} file
 */
export async function saveList(file) {
  const bytes = new Uint8Array(await file.slice(0, 4 * BYTES_MAX).arrayBuffer());
  const text = new TextDecoder(bytes[0] === 0xff ? 'utf-16le' : bytes[0] === 0xfe ? 'utf-16be' : 'utf-8').decode(bytes);
  if (JSON.stringify(text).length > BYTES_MAX) throw new Error(`${file.name} is too large: a list has at most ${BYTES_MAX} bytes`);
  const name = file.name.replace(/(?<=.)\.\w+$/, '').replace(/\W/g, '_');
  sessionStorage.setItem(`list:${name}`, text);
  return name;
}

/**
 * Returns the lists of a search as JSON, or `undefined` if it has none.
 * @param {{where?: string | null}} search
 */
export function listsOf({ where }) {
  const names = [...(where ?? '').replace(/"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'/g, '').matchAll(/\bin\s+@(\w+)/gi)].map(([, name]) => name);
  const lists = names.map((name) => [name, sessionStorage.getItem(`list:${name}`)]);
  const missing = lists.find(([, text]) => text === null);
  if (missing) throw new Error(`This tab does not have the list @${missing[0]}; choose its file with "Address list"`);
  return lists.length ? JSON.stringify(Object.fromEntries(lists)) : undefined;
}
