// The overview: a headline, the unhealthy clusters, and all clusters as stations on one line per region.
import { h } from "../../ui/dom.js";
import { STATES, call, capital, countdown, counted, historyList, headline, hour, clusterUrl, duration, mark, moment, number, clusterLink } from "./parts.js";

const ROWS = 6; // Rows shown before a list collapses.
const LABELS = 12; // With more unhealthy clusters, stations are unlabelled.

/** Return the content of the overview's two columns. */
export function overviewPage(view, { now, query, found, search }) {
  const { counts, troubled } = view;
  const total = sum(counts);
  const unhealthy = (counts.bad ?? 0) + (counts.silent ?? 0) + (counts.wait ?? 0) + (counts.forming ?? 0);
  return {
    // Do not show green while clusters are yet to report since the server started.
    tone: view.awaited && view.headline.tone === "well" ? "none" : view.headline.tone, title: view.headline.title,
    header: [h("span", {}, h("b", {}, counted(total, "cluster")), ` at ${hour.format(view.at_ms)}`),
      h("input", { type: "search", placeholder: "Find a cluster", "aria-label": "Find a cluster", value: query, oninput: (event) => search(event.target.value) })],
    notices: [
      view.awaited > 0 && `The fleet server has just started, and is waiting for ${counted(view.awaited, "cluster")} to report. Their last known state is shown.`,
      ...view.notices.map((text) => `${capital(text)}.`),
    ],
    main: [
      headline(view.headline.title, h("p", {}, total ? view.headline.detail : ["On the fleet server, ", h("code", {}, "meshd fleet link --clusters"), " prints the report_to value for the clusters."])),
      found ? h("section", { key: "found" },
        h("p", { class: "soft count", role: "status" }, `${counted(found.count, "cluster")} found${found.count > found.shops.length ? `; these are the first ${found.shops.length}` : ""}.`),
        rows(found.shops, now))
        : [troubled.length > 0 && h("section", { key: "troubled" }, rows(troubled.slice(0, ROWS), now),
          troubled.length > ROWS && h("details", {}, h("summary", {}, `${number(unhealthy - ROWS)} more`), rows(troubled.slice(ROWS), now),
            unhealthy > troubled.length && h("p", { class: "soft count" }, `Find the other ${number(unhealthy - troubled.length)} by name.`))),
        h("div", { key: "lines", class: "regions" }, view.lines.map((line) => region(line, unhealthy <= LABELS)))],
    ],
    aside: [
      view.chores.length > 0 && h("section", { key: "chores" }, h("h2", {}, "Maintenance"), view.chores.map(maintenanceItem)),
      view.versions.length > 0 && h("section", { key: "versions" }, h("h2", {}, "Versions"),
        view.versions.map((one) => version(one, total - (counts.expected ?? 0), now))),
      historyList(view.changes, now),
    ],
  };
}

const sum = (counts) => Object.values(counts).reduce((one, other) => one + other, 0);

const rows = (clusters, now) => h("ul", { class: "rows" }, clusters.map((cluster) => {
  const [big, small] = timing(cluster, now);
  return h("li", { key: cluster.slug }, mark(cluster.state),
    h("div", {}, h("b", {}, clusterLink(cluster.slug, cluster.name)),
      h("p", {}, summary(cluster), " ", cluster.phone && ["silent", "bad"].includes(cluster.state) && call(cluster.phone))),
    h("p", { class: "when" }, h("b", {}, big), h("small", {}, small)));
}));

function summary({ state, title, next, closed_until: until }) {
  if (state === "silent") return `Last report: “${title}”`;
  if (state === "closed") return `It is closed until ${until}.`;
  if (state === "expected") return "It has not reported yet.";
  return next ? `${title} ${capital(next.text)}.` : title;
}

function timing({ state, since_ms: since, next }, now) {
  if (state === "well" || state === "expected") return [];
  if (["wait", "forming"].includes(state) && next?.at_ms) return [countdown(next.at_ms - now), "automatically"];
  return [duration(now - since), `${state === "silent" ? "unreachable " : ""}since ${moment(since, now)}`];
}

function region({ name, counts, shops: clusters }, hasLabels) {
  const total = sum(counts);
  const others = Object.keys(STATES).filter((state) => counts[state]);
  return h("section", { key: name, class: name ? "region" : "region only" },
    name && h("h2", {}, name, " ", h("small", {}, number(total))),
    clusters ? h("ul", {}, clusters.map(([slug, cluster, state]) => {
      const isNamed = total <= 4 || (hasLabels && ["forming", "wait", "silent", "bad"].includes(state));
      return h("li", { key: slug }, h("a", {
        href: clusterUrl(slug), class: isNamed && `named is-${state}`, "aria-label": `${cluster} ${STATES[state]}`,
        // The search reaches these too, so keyboard users need not tab through hundreds.
        tabindex: !isNamed && -1,
      }, mark(state), h("bdi", {}, cluster)));
    })) : h("p", { class: "tally" }, others.map((state) => h("span", {}, mark(state), h("b", {}, number(counts[state])), TALLIED[state]))));
}

const TALLIED = { well: "healthy", wait: "recovering or in maintenance", forming: "forming", silent: "unreachable", bad: "in need of attention", closed: "closed", expected: "yet to report" };

function maintenanceItem({ text, count, shops: clusters }) {
  const listed = (some) => h("ul", { class: "names" }, some.map(([slug, name, remark]) => h("li", {}, clusterLink(slug, name), remark && ` (${remark})`)));
  return h("article", { key: text }, h("p", {}, `${text}:`), listed(clusters.slice(0, ROWS)),
    count > ROWS && h("details", {}, h("summary", {}, `${number(count - ROWS)} more`), listed(clusters.slice(ROWS)),
      count > clusters.length && h("small", {}, `and ${number(count - clusters.length)} others`)));
}

function version({ program, version: name, count, ring, since_ms: since, faults, silent }, total, now) {
  const how = [faults ? `${counted(faults, "cluster")} needed attention` : "no fault", silent && `${silent} unreachable`];
  return h("div", { class: "version" }, h("span", {}, `${program} ${name}`), h("b", {}, number(count)),
    h("svg", { "aria-hidden": "true" }, h("rect", { width: `${Math.max(1.5, 100 * count / total)}%`, height: 8, rx: 4 })),
    ring && h("small", {}, `Ring “${ring}”, for ${duration(now - since)}: ${how.filter(Boolean).join(", ")}.`));
}
