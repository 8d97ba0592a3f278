// Numbers and times as text. What is not known is a dash.
const orDash = (format) => (number) => (number === null || number === undefined ? "–" : format(number));
const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const SHORT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const TENTHS = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const EXACT = new Intl.DateTimeFormat("sv", { dateStyle: "short", timeStyle: "medium" }); // ISO 8601's order

export const count = orDash(WHOLE.format);
export const compact = orDash((number) => SHORT.format(number < 1 ? Math.round(100 * number) / 100 : number));
export const plural = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;

// A sum over brokers. Without `complete` data it is only a lower bound, and 0 says nothing.
export function atLeast({ complete = true }, number, format = count) {
  if (complete) return format(number);
  return number ? `${format(number)}+` : "unknown";
}

// A count of messages, which may include some that compaction or an erasure has removed.
export const about = (row, number) => `${row.is_estimate && number ? "≈" : ""}${atLeast(row, number)}`;

// Tenths below ten. Sentences from the gateway stand beside these times, so its `duration_in_words` rounds alike.
const rounded = (number) => (Math.abs(number) < 10 ? Math.round(10 * number) / 10 : Math.round(number));

const inUnits = (units) => orDash((number) => {
  const fits = ([size], at) => at === units.length - 1 || Math.abs(rounded(number / size)) < Math.round(units[at + 1][0] / size);
  const [size, unit] = units.find(fits);
  return `${TENTHS.format(rounded(number / size))} ${unit}`;
});

const SIZES = ["B", "KiB", "MiB", "GiB", "TiB"].map((unit, power) => [1024 ** power, unit]);
export const bytes = inUnits(SIZES);
const TIMES = [[0.001, "ms"], [1, "s"], [60, "min"], [3600, "h"], [86400, "d"]];
const span = inUnits(TIMES);
export const duration = (seconds) => (seconds === 0 ? "0 s" : span(seconds));

// Settings are not rounded, unlike measurements.
export const exactDuration = orDash((seconds) => {
  const lengths = TIMES.map(([size]) => 1000 * size);
  const amounts = lengths.map((length, at) => Math.floor((Math.round(1000 * seconds) % (lengths[at + 1] ?? Infinity)) / length));
  return amounts.flatMap((amount, at) => (amount ? `${count(amount)} ${TIMES[at][1]}` : [])).reverse().join(" ") || "0 s";
});
export function exactBytes(number) {
  const [size, unit] = SIZES.flatMap(([each, name], power) => [[1000 ** power, name.replace("i", "")], [each, name]]).findLast(([each]) => number >= each && number % each === 0) ?? SIZES[0];
  return `${count(number / size)} ${unit}`;
}

export function relativeTime(date) {
  const seconds = Math.ceil((date - Date.now()) / 1000);
  if (Math.abs(seconds) < 2) return "now";
  return seconds > 0 ? `in ${duration(seconds)}` : `${duration(-seconds)} ago`;
}

// In the browser's time zone.
export const exactTime = EXACT.format;
