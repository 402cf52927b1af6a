// The grammar of the search box. It extends the filter language, and so also reads the filter in the address.
//
//   any   = all {OR all}
//   all   = unary {[AND] unary}
//   unary = (NOT | - | !) unary | "(" any ")" | term

import { escaped, quoted } from './filter.js';
import { isGrouped, joined, leavesOf, readingOf, termsOf, word } from './search-tree.js';

/** @typedef {import('./search-tree.js').Tree} Tree */
/** @typedef {import('./search-tree.js').Reading} Reading */
/** @typedef {import('./query.js').Query['kind']} Kind */
/**
 * The events that the box searches. A pair such as `user=root` is text unless it names one of their recent `fields`.
 * @typedef {{kind: Kind, fields?: string[]}} Context
 */

/**
 * Joins regular expressions into one that ignores case.
 * @param {TemplateStringsArray} text @param {RegExp[]} parts
 */
const pattern = (text, ...parts) => new RegExp(String.raw(text, ...parts.map(({ source }) => `(?:${source})`)), 'i');

const END = /(?=[\s)]|&&|\|\||$)/;
const OR = /or(?=[\s()]|$)|\|\|/;
const AND = /and(?=[\s()]|$)|&&/;
/** A sign is text in `->`, `!=` and `--force`, and if only punctuation follows. */
const NOT = /not(?=[\s(])|(?:-|!\s*)(?![-!=>])(?=["`(*]|\S*(?:\w|[^\s -~]))/;
const QUOTED = /"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'/;
const ADDRESS = /\d+(?:\.\d+){3}|(?:[\da-f]*:){2,7}[\da-f.]*/;
const NETWORK = pattern`${ADDRESS}/\d+`;
const FIELD = /`[^`]*`|(?:\*_|[a-z_@])[\w.-]*(?:\/\d+)*/;
const TEXT_FIELD = /hostname|app|procid|msgid|message|tags\.\w+/;
const FLOW_FIELD = /uncounted|discarded|exporter|(?:src|dst|in|out|nat|reverse|sampling)_\w+/;
/** Flows store their protocol as a number, so these would never be found as words. */
const PROTOCOL = /tcp|udp|icmp|icmpv6|igmp|gre|esp|ospf|sctp/;
const COMPARISON = pattern`(${FIELD})\s*([=!<>]=|[=<>])\s*(${QUOTED}|\x60[^\x60]*\x60|[^\s()&|]*)`;
/** These operators are also English words, so they count only before a value that fits. */
const MEMBERSHIP = pattern`(${FIELD})\s+((?:not\s+)?in)\s*(\{(?:${QUOTED}|[^}"'])*\}?|@\w+|${NETWORK}|[\w.:-]+\.\.[\w.:-]+)`;
const MATCH = pattern`(${FIELD}|\*)\s+(i?contains|matches|has)\s*(${QUOTED})`;
const FLAGS = /(tcp_flags)\s+(has)\s+([\w+]+)/;
/** A pair as it appears in a log message. */
const PAIR = pattern`([a-z_][\w.-]*)=(?:${QUOTED}|(?!=)[^\s()&|]*)`;
const TEXT = pattern`text:(${QUOTED}|[^\s()]+)|\*(${QUOTED}|[^\s*]+|[^\s*][^*]*[^\s*])\*`;
/** A phrase in single quotes, or in those that a phone or a word processor substitutes. */
const OTHER_PHRASE = /['‘]([^'‘’]+)['’]|[“„]([^“”]+)[”“]/;
/** A word keeps its own parentheses, as in `pam_unix(sshd:auth):`. */
const WORD = /"((?:[^"\\]|\\.)+)"|[^\s()](?:[^\s()]|\([^\s()]*\)?)*/;
/** The values that a filter has without quotes. */
const TYPED = pattern`^(?:-?\d+(?:\.\d+)?(?:e[+-]?\d+)?|0x[\da-f]+|true|false|null|${ADDRESS}|${NETWORK}|\d{4}-\d\d-\d\dT\S+)$`;
const NAMED_VALUES = /^((syslog\.)?(severity|facility)|protocol|tcp_flags)$/;
const SYSLOG_FIELD = pattern`^(?:${TEXT_FIELD}|severity|facility|source|topic)$`;
/** @type {Record<string, string>} */
const ESCAPES = { n: '\n', r: '\r', t: '\t' };
/** @type {Record<string, import('./search-tree.js').Term['type']>} */
const TERM_TYPES = { has: 'word', contains: 'text', icontains: 'part' };

/** @param {string} text */
const unquoted = (text) => (pattern`^${QUOTED}$`.test(text) ? text.slice(1, -1).replace(/\\([nrt"'\\])/g, (_, letter) => ESCAPES[letter] ?? letter) : text);

/** @param {string} text @param {string} field @param {string} operator @param {string} value @returns {Tree} */
const test = (text, field, operator, value) => ({ type: 'test', text, field, operator: operator.toLowerCase(), value: unquoted(value) });

/**
 * Returns the term for a word without quotes. A `*` at either end makes it match any part of a value.
 * @param {string} text @returns {Tree}
 */
function bareWord(text) {
  const stem = text.replace(/^\*+|\*+$/g, '');
  return stem && stem !== text ? { type: 'part', value: stem } : word(text);
}

/**
 * Returns the condition that a field matches a value in which `*` stands for any text.
 * @param {string} field @param {string} value
 */
function wildcard(field, value) {
  const source = `^${value.split(/\*+/).map(escaped).join('.*')}$`.replace(/^\^\.\*|\.\*\$$/g, '');
  return test(`${field} matches ${quoted(source)}`, field, 'matches', quoted(source));
}

/**
 * Rewrites a comparison such as `app=nginx` in the filter language.
 * @param {string[]} comparison @returns {Tree}
 */
function strict([text, field, operator, value]) {
  if (/^(?!["'`]).*\*/.test(value) && !/[<>]/.test(operator)) return operator === '!=' ? { type: 'not', parts: [wildcard(field, value)] } : wildcard(field, value);
  const isText = !/^["'`]/.test(value) && (pattern`^${TEXT_FIELD}$`.test(field) || !(TYPED.test(value) || NAMED_VALUES.test(field)));
  if (!value || /[<>]/.test(operator) || !(isText || operator === '=')) return test(text, field, operator, value);
  const proper = operator === '!=' ? '!=' : '==';
  return test(`${field} ${proper} ${isText ? quoted(value) : value}`, field, proper, value);
}

class Parser {
  #input;
  #context;
  #at = 0;

  /** @param {string} input @param {Context} [context] Without it, the input is a filter, in which every name is a field. */
  constructor(input, context) {
    this.#input = input.trimEnd();
    this.#context = context;
  }

  parse() {
    const tree = this.#input ? this.#any() : joined('and', []);
    if (this.#at < this.#input.length) throw this.#error('this `)` has no `(`');
    return tree;
  }

  /** @param {string} rule */
  #error(rule, at = this.#at) {
    return new SyntaxError(`Column ${at + 1} of the search: ${rule}. To search for an operator or a parenthesis, put it in quotes.`);
  }

  /** @param {RegExp} token */
  #peek(token) {
    while (/\s/.test(this.#input[this.#at] ?? '')) this.#at += 1;
    return Object.assign(new RegExp(token, 'iy'), { lastIndex: this.#at }).exec(this.#input);
  }

  /** @param {RegExp} token */
  #take(token) {
    const match = this.#peek(token);
    this.#at += match?.[0].length ?? 0;
    return match;
  }

  /** @param {RegExp} term */
  #takeWhole(term) {
    return this.#take(pattern`${term}${END}`);
  }

  /** @returns {Tree} */
  #any() {
    const parts = [this.#all()];
    while (this.#take(OR)) parts.push(this.#all());
    return joined('or', parts);
  }

  #all() {
    const parts = [this.#unary()];
    while (!this.#peek(pattern`${OR}|\)|$`)) {
      const operator = this.#take(AND)?.[0];
      if (!operator && !this.#context) throw this.#error('a filter needs `and` here');
      parts.push(this.#unary(operator === 'and'));
    }
    return joined('and', parts);
  }

  /** @param {boolean} followsAnd Whether `and` precedes in lower case, which makes `not` an operator too. @returns {Tree} */
  #unary(followsAnd = false) {
    const misplaced = this.#peek(pattern`${OR}|${AND}|\)|$`);
    if (misplaced) throw this.#error(`a term is missing ${misplaced[0] ? `before \`${misplaced[0]}\`` : 'at the end'}`);
    const sign = this.#take(NOT);
    if (sign) return this.#negation(sign[0], followsAnd);
    const opening = this.#take(/\(/);
    if (!opening) return this.#context ? this.#term(this.#context) : this.#condition() ?? this.#presence(FIELD) ?? this.#unreadable();
    const tree = this.#any();
    if (!this.#take(/\)/)) throw this.#error('this `(` has no `)`', opening.index);
    return tree;
  }

  /** @returns {never} */
  #unreadable() {
    throw this.#error('this is no condition');
  }

  /**
   * In the box, `not` in lower case is often a part of a message, as in `command not found`.
   * @param {string} sign @param {boolean} isOperator @returns {Tree}
   */
  #negation(sign, isOperator) {
    const start = this.#at;
    const part = this.#unary();
    const isProse = sign === 'not' && part.type === 'word' && part.value === this.#input.slice(start, this.#at).trim();
    if (!isProse) return { type: 'not', parts: [part] };
    if (pattern`^(?:${TEXT_FIELD}|${FLOW_FIELD})$`.test(part.value)) return { type: 'not', parts: [{ type: 'test', text: part.value }] };
    return !isOperator && /^\p{L}+\p{P}*$/u.test(part.value) ? joined('and', [word(sign), part]) : { type: 'not', parts: [part] };
  }

  /** @param {RegExp} name @returns {Tree | null} */
  #presence(name) {
    const match = this.#takeWhole(name);
    return match && { type: 'test', text: match[0] };
  }

  /** @returns {Tree | null} */
  #condition() {
    const comparison = this.#takeWhole(COMPARISON);
    if (comparison && this.#context) return strict(comparison);
    const match = comparison ?? this.#takeWhole(MEMBERSHIP) ?? this.#takeWhole(MATCH) ?? this.#takeWhole(FLAGS);
    if (!match) return null;
    const [text, field, operator, value] = match;
    const type = field === '*' && TERM_TYPES[operator.toLowerCase()];
    return type ? { type, value: unquoted(value) } : test(text, field, operator, value);
  }

  /** @param {Context} context @returns {Tree} */
  #term({ kind, fields }) {
    const rest = this.#take(/where:\s*([^]+)/);
    if (rest) return parseFilter(rest[1]);
    const name = this.#peek(pattern`${PAIR}${END}`)?.[1];
    const isPasted = name && fields && !fields.includes(name) && !(SYSLOG_FIELD.test(name) && name === name.toLowerCase());
    if (isPasted) return bareWord(String(this.#takeWhole(PAIR)?.[0]));
    const condition = this.#condition() ?? this.#presence(kind === 'flow' ? pattern`\x60[^\x60]*\x60|${FLOW_FIELD}` : /`[^`]*`/);
    if (condition) return condition;
    const protocol = kind === 'flow' && this.#takeWhole(PROTOCOL)?.[0].toLowerCase();
    if (protocol) return test(`protocol == ${protocol}`, 'protocol', '==', protocol);
    const network = this.#takeWhole(NETWORK)?.[0];
    const field = kind === 'syslog' ? 'source' : '*_addr';
    if (network) return test(`${field} in ${network}`, field, 'in', network);
    const [, exact, part] = this.#takeWhole(TEXT) ?? [];
    if (exact || part) return { type: exact ? 'text' : 'part', value: unquoted(exact ?? part) };
    const [, single, double] = this.#takeWhole(OTHER_PHRASE) ?? [];
    if (single || double) return word(single ?? double);
    const [text, phrase] = this.#take(WORD) ?? this.#unreadable();
    return phrase ? word(phrase.replace(/\\(["\\])/g, '$1')) : bareWord(text);
  }
}

/**
 * Reads the input of the box. Throws a `SyntaxError` if its operators or parentheses are incomplete.
 * @param {string} input @param {Context} context
 */
export const parseSearch = (input, context) => new Parser(input, context).parse();

/** @param {string} text @returns {Tree} */
function parseFilter(text) {
  try {
    return new Parser(text).parse();
  } catch {
    // The engine explains any mistake.
    return { type: 'test', text, isRaw: true };
  }
}

/**
 * Reads the parameters of a link.
 * @param {Reading} reading
 */
export const treeOf = ({ where, words, text, ignoresCase }) => joined('and', [
  ...termsOf(words).map(word),
  ...(text ? [/** @type {Tree} */ ({ type: ignoresCase ? 'part' : 'text', value: text })] : []),
  parseFilter(where),
]);

/** @param {string} input @param {Tree} tree @param {Kind} kind */
function means(input, tree, kind) {
  try {
    return JSON.stringify(readingOf(parseSearch(input, { kind }))) === JSON.stringify(readingOf(tree));
  } catch {
    return false;
  }
}

/** @param {Tree} tree @param {Kind} kind @param {boolean} quotesWords @returns {string} */
function boxText(tree, kind, quotesWords) {
  if (tree.type === 'test') return tree.text;
  if (tree.type === 'text') return `text:${quoted(tree.value)}`;
  if (tree.type === 'part') return `*${/^[\p{L}\p{N}_]+$/u.test(tree.value) ? tree.value : quoted(tree.value)}*`;
  if (!('parts' in tree)) return !quotesWords && means(tree.value, tree, kind) ? tree.value : `"${tree.value.replace(/["\\]/g, '\\$&')}"`;
  const texts = tree.parts.map((part) => (isGrouped(tree, part) ? `(${boxText(part, kind, quotesWords)})` : boxText(part, kind, quotesWords)));
  if (tree.type === 'not') return `${tree.parts[0].type === 'test' ? 'not ' : '-'}${texts[0]}`;
  // Conditions have spaces of their own, so they are easier to read with `AND`.
  const isCondition = (/** @type {number} */ at) => leavesOf(tree.parts[at]).some(({ leaf }) => leaf.type === 'test');
  return texts.map((text, at) => (at === 0 ? text : tree.type === 'or' ? `OR ${text}` : isCondition(at - 1) ? `AND ${text}` : text)).join(' ');
}

/**
 * Returns the plainest input that means the same as the parameters of a link.
 * @param {Reading} reading @param {Kind} kind
 */
export function searchText(reading, kind) {
  const tree = treeOf(reading);
  const plain = [false, true].map((quotesWords) => boxText(tree, kind, quotesWords)).find((input) => means(input, tree, kind));
  return plain ?? `${boxText(treeOf({ ...reading, where: '' }), kind, true)} where: ${reading.where}`.trim();
}
