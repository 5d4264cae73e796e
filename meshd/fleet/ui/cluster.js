// The view of one cluster: its last reported map, commands to connect, and its last 30 days.
import { copyButton, h, withCode } from "../../ui/dom.js";
import { nameOf, map } from "../../ui/map.js";
import { STATES, call, capital, countdown, counted, day, fullDay, historyList, headline, duration, moment } from "./parts.js";

const DAYS = 30;
const WORST_FIRST = ["bad", "silent", "wait", "well"];

/** Return the content of the cluster view's two columns. */
export function clusterPage(cluster, { now, selected }) {
  const { picture, state } = cluster;
  const ids = Object.keys(picture?.nodes ?? {});
  const id = ids.find((one) => one === selected || nameOf(one, picture) === selected);
  const [title, ...lines] = headlineOf(cluster, now);
  return {
    tone: state === "forming" ? "wait" : state, title: `${cluster.name} ${STATES[state]}`,
    header: [h("span", {}, h("a", { href: "./" }, "All clusters"), " › ", h("b", {}, h("bdi", {}, cluster.name)),
      picture && [" as reported by ", h("bdi", {}, nameOf(picture.by, picture)), ` at ${moment(cluster.heard_ms, now)}`])],
    notices: [cluster.unlisted && "This cluster is not in the inventory. If it replaces one of the same name, delete the old one with meshd fleet forget."],
    main: [
      headline(title, lines.map((line) => line && h("p", {}, line)),
        cluster.phone && ["silent", "bad"].includes(state) && h("p", {}, call(cluster.phone))),
      ids.length > 0 && map({ picture, latest: picture, selected: id, query: "", placed: new Map(), now: picture.at_ms }),
      picture && days(cluster.changes, now),
    ],
    aside: [id && machine(picture.nodes[id]), problems(cluster), checks(cluster), connectCommands(cluster), facts(cluster, now), picture && historyList(cluster.changes, now)],
  };
}

function headlineOf({ state, title, detail, next, heard_ms: reportedAt, closed_until: until }, now) {
  const last = `Last report: “${title}” The map shows that state.`;
  if (state === "expected") return ["It has not reported yet.", "It is in the inventory, and appears here once a machine boots with its cloud-config."];
  if (state === "silent") return [`Unreachable for ${duration(now - reportedAt)}.`, "It may have lost power or internet access. A cluster keeps working without the internet.", last];
  if (state === "closed") return [`Closed until ${until}.`, last];
  return [title, next && h("span", { class: "lead" }, capital(next.text), next.at_ms && [" ", h("b", {}, countdown(next.at_ms - now))], "."), detail && withCode(detail)];
}

/** Draw each day with the cluster's worst state on that day. */
function days(changes, now) {
  const cells = Array.from({ length: DAYS }, (_, at) => {
    const [from, to] = [0, 1].map((more) => new Date(now).setHours(24 * (at - DAYS + 1 + more), 0, 0, 0));
    const had = changes.filter((one, place) => one.at_ms < to && (changes[place - 1]?.at_ms ?? Infinity) > from);
    return { from, state: WORST_FIRST.find((state) => had.some((one) => one.state === state)) };
  });
  const known = cells.filter((one) => one.state);
  const fine = known.filter((one) => one.state === "well").length;
  return h("section", { key: "days", class: "days" },
    h("p", {}, h("span", {}, `The last ${DAYS} days`), h("span", {}, `Problems on ${known.length - fine} of ${counted(known.length, "recorded day")}`)),
    h("div", { "aria-hidden": "true" }, cells.map(({ from, state }) =>
      h("i", { class: `is-${state}`, title: `${day.format(from)}: ${state ? `it ${WAS[state]}` : "no data"}` }))));
}

const WAS = { well: "was healthy", wait: "was forming, recovering or in maintenance", silent: "was unreachable", bad: "needed attention" };

const table = (pairs) => h("dl", {}, pairs.map(([name, value]) => value && h("div", {}, h("dt", {}, name), h("dd", {}, withCode(value)))));

const machine = (node) => h("section", { key: "machine" }, h("h2", {}, node.name), table([
  ["State", node.says], ["Waiting for", node.waits?.for], ["Address", node.ip], ["k3s", node.k3s_version], ["Software", node.software],
]));

function problems({ picture, fixes }) {
  const all = Object.values(picture?.health ?? {});
  return all.length > 0 && h("section", { key: "health" }, h("h2", {}, "Problems"), all.map(({ code, severity, message, observed = [] }) =>
    h("article", { class: severity === "error" && "error" }, h("p", {}, withCode(`${capital(message)}.`)),
      observed.map((line) => h("p", { class: "soft" }, `Observed: ${line}`)),
      Object.hasOwn(fixes, code) && fixes[code] && h("p", { class: "fix" }, withCode(fixes[code])),
      h("small", {}, code))));
}

function checks({ picture }) {
  const all = Object.values(picture?.checks ?? {});
  return all.length > 0 && h("section", { key: "checks" }, h("h2", {}, "Checks"), table(all.map(({ state, message }) => [state, message])));
}

/** Render commands to copy. They use only the inventory, never data that a cluster reported. */
function connectCommands({ ssh }) {
  const commands = { "Live dashboard": `meshd ui --via ${ssh}`, kubectl: `meshd kubeconfig --via ${ssh} --merge`, Shell: `ssh ${ssh}` };
  return h("section", { key: "ways" }, h("h2", {}, "Connect"),
    ssh ? Object.entries(commands).map(([what, text]) => [h("small", {}, what),
      h("p", { class: "command" }, h("code", {}, text.split(/(?<= )/).map((word) => h("span", {}, word))), copyButton(text))])
      : h("p", { class: "soft" }, "To get commands here, put the cluster's VPN address in the inventory's “SSH” column."));
}

const facts = (cluster, now) => h("section", { key: "facts" },
  h("h2", {}, ["silent", "closed"].includes(cluster.state) ? "Last known details" : "Details"), table([
  ["Machines", cluster.machines && `${cluster.machines}${cluster.replace.length ? `; down: ${cluster.replace.join(", ")}` : ""}`],
  ["Servers", cluster.servers && `${cluster.servers_ready} of ${cluster.servers} ready`],
  ["k3s", cluster.k3s], ["meshd", cluster.meshd],
  ["Last backup", cluster.backup_ms && `${duration(now - cluster.backup_ms)} ago`],
  ["Certificates", cluster.certificate_end_ms && `until ${fullDay.format(cluster.certificate_end_ms)}`],
  ["Region", cluster.region], ["Ring", cluster.ring], ["Phone", cluster.phone],
]));
