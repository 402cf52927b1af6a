// Formats numbers.

/** @type {[number, string][]} */
const PREFIXES = [[1e15, 'P'], [1e12, 'T'], [1e9, 'G'], [1e6, 'M'], [1e3, 'k']];
const threeDigits = new Intl.NumberFormat('en', { maximumSignificantDigits: 3 });

/**
 * Formats a count in about five characters.
 * @param {number} value
 */
export const short = (value) => (Math.abs(value) < 1e4 ? value.toFixed(0) : measure(value));

/**
 * Formats a number with three significant digits, as `1.25M`, or with a unit as `1.25 Mbit/s`.
 * @param {number} value @param {string} unit
 */
export function measure(value, unit = '') {
  const rounded = Number(value.toPrecision(3));
  if (Math.abs(rounded) >= 1e18) return `${rounded.toExponential().replace('+', '')} ${unit}`.trimEnd();
  const [scale, prefix] = PREFIXES.find(([least]) => Math.abs(rounded) >= least) ?? [1, ''];
  const digits = threeDigits.format(rounded / scale);
  return /^(bit|B\b)/.test(unit) ? `${digits} ${prefix}${unit}` : `${digits}${prefix} ${unit}`.trimEnd();
}

/** @param {number} ns */
export function latency(ns) {
  const rounded = Number(ns.toPrecision(3));
  const [scale, unit] = rounded >= 1e9 ? [1e9, 's'] : rounded >= 1e6 ? [1e6, 'ms'] : [1e3, 'µs'];
  return `${threeDigits.format(rounded / scale)} ${unit}`;
}

/** @param {number} count @param {string} noun */
export const counted = (count, noun) => `${count.toLocaleString('en')} ${noun}${count === 1 ? '' : 's'}`;

/** @param {number} seconds */
export function duration(seconds) {
  const [minutes, hours, days] = [60, 3600, 86_400].map((unit) => Math.floor(seconds / unit));
  /** @param {string} first @param {number} rest @param {string} unit */
  const join = (first, rest, unit) => (rest ? `${first} ${rest} ${unit}` : first);
  if (days > 0) return join(`${days} d`, hours % 24, 'h');
  if (hours > 0) return join(`${hours} h`, minutes % 60, 'min');
  return minutes > 0 ? `${minutes} min` : `${seconds.toFixed(0)} s`;
}

/**
 * Returns the change from one rate to another, as text and in percent.
 * @param {number | undefined} before @param {number} now
 */
export function change(before, now) {
  if (!before) return { text: before === undefined ? 'unknown' : now ? 'new' : '' };
  const number = (100 * (now - before)) / Math.abs(before);
  return { text: `${number.toLocaleString('en', { maximumFractionDigits: 0, signDisplay: 'exceptZero' })} %`, number };
}
