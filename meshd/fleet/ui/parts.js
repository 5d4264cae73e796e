// Parts that both views share: times, states, and links to clusters.
import { h, withCode } from "../../ui/dom.js";

const LINES = 15; // Entries in the history list.
const format = (options) => new Intl.DateTimeFormat("en-GB", options);
export const hour = format({ timeStyle: "short" });
export const day = format({ day: "numeric", month: "short" });
export const fullDay = format({ dateStyle: "medium" });

export const STATES = {
  well: "is healthy", wait: "is recovering or in maintenance", forming: "is forming", silent: "is unreachable", bad: "needs attention",
  closed: "is closed", expected: "has not reported yet",
};

export const number = (count) => count.toLocaleString("en");
export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

/** Format a duration. */
export function duration(ms) {
  const minutes = Math.max(0, Math.floor(ms / 60_000));
  if (minutes < 120) return minutes ? `${minutes} min` : "under 1 min";
  return minutes < 2880 ? `${Math.floor(minutes / 60)} h` : `${Math.floor(minutes / 1440)} days`;
}

/** Format a countdown. */
export function countdown(ms) {
  const seconds = Math.floor(ms / 1000);
  if (seconds < 1) return "any moment";
  return `in ${seconds >= 7200 ? duration(ms) : `${seconds < 60 ? "" : `${Math.floor(seconds / 60)} min `}${seconds % 60} s`}`;
}

const isToday = (ms, now) => fullDay.format(ms) === fullDay.format(now);
export const moment = (ms, now) => (isToday(ms, now) ? hour.format(ms) : `${day.format(ms)}, ${hour.format(ms)}`);
export const capital = (text) => text.replace(/^[a-z]+(?= )/, (word) => word[0].toUpperCase() + word.slice(1));

export const clusterUrl = (slug) => `./?shop=${encodeURIComponent(slug)}`;
export const clusterLink = (slug, name) => h("a", { href: clusterUrl(slug) }, h("bdi", {}, name));
export const mark = (state) => h("i", { class: `mark is-${state}`, "aria-hidden": "true" });
export const call = (phone) => h("a", { class: "call", href: `tel:${phone.replace(/\(0\)|[^+\d]/g, "")}` }, `Call ${phone}`);

/** Render the headline and its details. */
export const headline = (title, ...rest) =>
  h("section", { key: "headline", class: "headline" }, h("h1", { "aria-live": "polite" }, title), rest);

/** List state changes, newest first. In the overview each has its cluster's name. */
export const historyList = (changes, now) => h("section", { key: "past" }, h("h2", {}, "History"),
  changes.length ? h("ol", { class: "past" }, episodes(changes).slice(0, LINES).map(({ at_ms: at, state, text, slug, name, over }) => h("li", {},
    h("time", { title: moment(at, now) }, (isToday(at, now) ? hour : day).format(at)), mark(state),
    h("span", {}, slug && [clusterLink(slug, name), h("br")], withCode(text || "It stopped reporting."),
      over && h("small", {}, `Healthy after ${duration(over - at)}.`)))))
    : h("p", { class: "soft" }, "Nothing yet."));

/** Merge a fault and its recovery into one entry. */
function episodes(changes) {
  const [lines, last] = [[], new Map()];
  for (const change of [...changes].reverse()) {
    const before = last.get(change.slug);
    const line = { ...change };
    if (change.state === "well" && before && before.state !== "well") before.over = change.at_ms;
    else lines.unshift(line);
    last.set(change.slug, line);
  }
  return lines;
}
