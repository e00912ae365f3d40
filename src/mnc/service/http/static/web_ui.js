// Polls the instance's state every two seconds, and renders it.

import { chosen, openActions, setUpActions, showChosen, showSession } from "./actions.js";
import { byId, setMessage, setTexts, showList } from "./dom.js";
import { askForEvents, receiveEvents, showEvents } from "./events.js";
import { count, duration, numbers, rates, recentTime, requestLines, size, stateText, withLocalTimes } from "./text.js";

const INTERVAL_MS = 2000;
const DIALOG_INTERVAL_MS = 500; // somebody is waiting for the outcome of a request
const TIMEOUT_MS = 5000;
const FRESH_MS = INTERVAL_MS + TIMEOUT_MS; // older figures mean that a poll has failed or was left out
const ROWS = 50;
const WORKER_LEVELS = { stuck: "error", "not running": "warning", unknown: "warning" };

let wantedRows = ROWS;
let order = ""; // "rate", "lag", or the worst problems first
let lastVerdict = null;
let answeredAt = null;
let failures = 0;
let timer;
let request;

// --- health --------------------------------------------------------------------------------------

function verdict({ has_nats, waits_to_join, members, levels, paused, troubles, total }) {
  const worst = troubles[0]?.level ?? "well";
  if (waits_to_join) {
    const isBlocked = troubles.some(({ severity }) => severity === "critical");
    return [isBlocked ? "error" : "starting", "Waiting to join the cluster", "Until then, this instance publishes nothing."];
  }
  // The other instances may still reach NATS.
  if (!has_nats) return ["error", `Nothing can be published${members.length ? " by this instance" : ""}`, ""];
  // Only a problem's own remedy can say whether the pending changes are safe or lost.
  if (levels.error)
    return ["error", `${numbers.format(levels.error)} of ${count(total, "collection")} can't publish`, ""];
  if (worst === "error") return ["error", "This instance isn't ready", ""];
  if (troubles[0]?.severity === "critical") return ["error", "Needs attention now", ""];
  const isPaused = paused > 0 && paused === total;
  if (worst === "warning") return ["warning", isPaused ? "Paused, with warnings" : "Running with warnings", ""];
  if (isPaused) return ["busy", "Paused", "Nothing is published until a collection is resumed."];
  if (levels.starting) return ["starting", `${count(levels.starting, "collection")} starting`, ""];
  const rest = paused ? `${numbers.format(paused)} of them paused` : "no problems";
  return ["well", "Healthy", `${count(total, "collection")}, ${rest}.`];
}

// Returns the verdict that replaces the instance's own while the figures are too old; otherwise null.
function staleVerdict() {
  const ageMs = Date.now() - answeredAt;
  const age = answeredAt ? `These figures are ${duration(ageMs / 1000)} old, from ${recentTime(answeredAt)}.` : "";
  // Tolerate a single failed request.
  if (failures > 1) return ["error", "This instance is not responding", `${age} If it doesn't come back, check its log.`];
  return answeredAt && ageMs > FRESH_MS ? ["warning", "Waiting for this instance", age] : null;
}

function showHealth() {
  const stale = staleVerdict();
  if (!stale && !lastVerdict) return;
  const [level, text, summary] = stale ?? lastVerdict;
  document.body.classList.toggle("stale", Boolean(stale));
  byId("health").dataset.level = level;
  setTexts(document, { "#verdict": text, "#summary": summary });
  document.title = document.hidden ? "mnc" : `${text} – mnc`; // a hidden tab doesn't poll
  if (stale) showChosen(null);
}

function showTroubles({ troubles }) {
  const shown = troubles.filter(({ level }) => level !== "starting");
  const keyOf = ({ code, collections }) => `${code} ${collections[0]}`;
  showList(byId("troubles"), shown, { template: "trouble", keyOf, fill: fillTrouble });
}

function fillTrouble(item, { level, severity, code, runbook, problem, remedy, state, collections, others }) {
  const names = collections.join(", ") + (others ? ` and ${numbers.format(others)} more` : "");
  // `state` completes a sentence about one collection, such as "is stopped".
  setTexts(item, { ".who": collections.length === 1 ? `${names} ${withLocalTimes(state)}` : names, ".code": code });
  setMessage(item.querySelector(".problem"), problem);
  setMessage(item.querySelector(".remedy"), remedy);
  item.dataset.level = severity === "critical" ? "error" : level;
  const link = item.querySelector(".runbook");
  link.hidden = !runbook?.startsWith("docs/");
  if (!link.hidden) link.href = runbook;
}

// --- instances, streams and workers --------------------------------------------------------------

function showInstances({ instance, waits_to_join, members }) {
  const here = members.find((member) => member.is_here);
  const unnamed = waits_to_join || members.length ? "instance of a cluster" : "single instance";
  const facts = [here?.name ?? unnamed, `stream ${instance.stream}`, `version ${instance.version}`];
  setTexts(document, { "#facts": facts.filter(Boolean).join(" · ") });
  byId("cluster").hidden = !members.length;
  showList(byId("members"), members, { template: "member", keyOf: (it) => it.name, fill: fillMember });
}

function fillMember(item, member) {
  const facts = [
    member.is_here && "this instance",
    member.leads && "leader",
    member.has_left && "stopped",
    !member.votes && "spare",
    count(member.collections, "collection"),
    member.silent_since && !member.has_left && `not responding since ${recentTime(member.silent_since)}`,
  ];
  setTexts(item, { strong: member.name, span: facts.filter(Boolean).join(", ") });
  item.dataset.level = member.silent_since ? "error" : "well";
}

function showStreams({ has_nats, streams = [] }) {
  byId("streams").classList.toggle("outdated", !has_nats);
  byId("streams").hidden = !streams.length;
  showList(byId("usage"), streams, { template: "member", keyOf: (it) => it.stream, fill: fillStream });
}

function showWorkers({ streams = [] }) {
  const items = streams.flatMap(({ stream, workers = [] }) =>
    workers.map((worker) => ({ ...worker, stream: streams.length > 1 && stream })),
  );
  const omitted = streams.map(omittedWorkers).filter(Boolean).join(" ");
  byId("workers").hidden = !items.length && !omitted;
  showList(byId("backlogs"), items, { template: "worker", keyOf: (it) => `${it.stream} ${it.name}`, fill: fillWorker });
  setTexts(document, { "#more-workers": omitted });
}

function fillWorker(row, worker) {
  const { name, kind, stream, collections, partitions, state, backlog, diagnosis } = worker;
  const facts = [collections.join(", "), partitions > 1 && count(partitions, "partition"), stream && `stream ${stream}`];
  setTexts(row, {
    ".name": name,
    ".owner": facts.filter(Boolean).join(" · "),
    ".state": state,
    ".backlog": state === "unknown" && !backlog ? duration(null) : numbers.format(backlog),
    ".oldest": duration(worker.oldest_change_age_s),
    ".expiry": timeLeft(worker.time_left_s),
  });
  setMessage(row.querySelector(".note"), diagnosis);
  const mayRest = kind === "consumer" && state === "not running" && !diagnosis; // such as a nightly job
  row.dataset.level = mayRest ? "busy" : (WORKER_LEVELS[state] ?? (diagnosis ? "warning" : "well"));
}

function omittedWorkers({ stream, durable_consumers = 0, workers = [] }) {
  if (durable_consumers === null) return `The consumers of ${stream} can't be listed.`;
  const rest = workers.reduce((left, { partitions }) => left - partitions, durable_consumers);
  return rest > 0 && `And ${count(rest, "more consumer")} of ${stream}; mnc workers lists them all.`;
}

function timeLeft(seconds) {
  return seconds === 0 ? "0 s" : duration(seconds);
}

function showTotals({ waits_to_join, per_s, oplog, more_troubles }) {
  const { window_s = null, is_untruncated, discovery_time_left_s = null } = oplog ?? {};
  const facts = [
    !waits_to_join && `${rates.format(per_s).toLowerCase()} events/s in total`,
    is_untruncated && "the oplog has not been truncated yet",
    window_s !== null && `oplog window ${timeLeft(window_s)}`,
    discovery_time_left_s !== null && `time left for discovery: ${timeLeft(discovery_time_left_s)}`,
  ];
  setTexts(document, {
    "#totals": facts.filter(Boolean).join(" · "),
    "#more-troubles": more_troubles ? `And ${count(more_troubles, "more problem")}; /status lists them all.` : "",
  });
}

function fillStream(item, { stream, bytes, payload_bytes, oldest_event_age_s, full_in_s, replicas, subjects }) {
  const facts = [
    size(bytes) + (payload_bytes ? `, including ${size(payload_bytes)} of large payloads` : ""),
    oldest_event_age_s === null ? "no events" : `oldest event ${duration(oldest_event_age_s || 0.001)}`,
    forecast(full_in_s),
    count(replicas, "replica"),
    ...(subjects === undefined ? [] : [count(subjects, "subject")]),
  ];
  setTexts(item, { strong: stream, span: facts.join(" · ") });
}

function forecast(seconds) {
  if (seconds === null) return "won't fill up at the current rate";
  return seconds ? `full in ${duration(seconds)} at the current rate` : "full";
}

// --- collections ---------------------------------------------------------------------------------

function showCollections({ waits_to_join, collections, matching, total, has_more }) {
  const earlierRows = byId("rows").children.length;
  showList(byId("rows"), collections, { template: "row", keyOf: (it) => it.collection, fill: fillRow });
  const all = numbers.format(total);
  const omitted = has_more ? 0 : matching - collections.length;
  const none = total && !matching ? "No collection matches the filter." : "";
  const found = matching === total ? all : `${numbers.format(matching)} of ${all}`;
  const unlisted = omitted ? `And ${count(omitted, "more collection")}; use the filter to find them.` : none;
  setTexts(document, {
    "#found": waits_to_join ? "" : found,
    "#unlisted": waits_to_join ? "The collections are listed once this instance has joined its cluster." : unlisted,
  });
  // The button's focus would be lost with it, so the first of the new rows takes it.
  if (!has_more && document.activeElement === byId("more")) byId("rows").children[earlierRows]?.cells[0].focus();
  byId("more").hidden = !has_more;
}

// The fields are those of `/status`, with `level` and `problem`; some may be missing.
function fillRow(row, status) {
  const { collection: name, level, owner, lag_s = null, oplog_time_left_s = null } = status;
  const { dead_letters, snapshot, problem, recent } = status;
  const at = (selector) => row.querySelector(selector);
  row.dataset.level = level;
  const notes = [problem, dead_letters && count(dead_letters, "dead letter")];
  setMessage(at(".note"), notes.filter(Boolean).join(", "));
  setMessage(at(".requests"), requestLines(status).join("\n"));
  setTexts(row, {
    ".name": name,
    ".filters": filtersText(status),
    ".owner": owner ? `on ${owner}` : "",
    ".state span": stateText(status),
    ".rate": recent ? `${rates.format(recent.per_s).toLowerCase()}/s` : "",
    ".lag": duration(lag_s),
    ".left": oplog_time_left_s === null ? "" : timeLeft(oplog_time_left_s),
  });
  const progress = at("progress");
  progress.hidden = !snapshot;
  if (snapshot) {
    progress.max = Math.max(snapshot.estimated, snapshot.documents, 1);
    progress.value = snapshot.documents;
    progress.setAttribute("aria-label", `Snapshot of ${name}`);
  }
  const path = chart(recent?.counts ?? []);
  if (at("path").getAttribute("d") !== path) at("path").setAttribute("d", path);
  at(".actions button").setAttribute("aria-label", `Actions for ${name}`);
  at(".actions button").value = name;
  at(".actions button").onclick = () => openActions(status);
}

function filtersText({ filters = {}, events_dropped_by_query = 0 }) {
  const dropped = (setting) => (setting === "MONGO_QUERY" ? `, ${count(events_dropped_by_query, "event")} dropped` : "");
  return Object.entries(filters)
    .map(([setting, value]) => `${setting}=${value}${dropped(setting)}`)
    .join("\n");
}

function chart(counts) {
  const highest = Math.max(...counts, 1);
  const point = (value, index) =>
    `${((index * 120) / (counts.length - 1)).toFixed(1)} ${(23 - (22 * value) / highest).toFixed(1)}`;
  return counts.length ? `M${counts.map(point).join("L")}` : "";
}

// --- polling -------------------------------------------------------------------------------------

async function poll() {
  clearTimeout(timer);
  request?.abort();
  const current = new AbortController();
  const { signal } = current;
  const isReplaced = () => signal.aborted && signal.reason !== "late"; // by a newer request
  request = current;
  const query = new URLSearchParams({ name: byId("name").value.trim(), rows: wantedRows, sort: order });
  askForEvents(query);
  if (chosen) query.set("chosen", chosen);
  const late = setTimeout(() => current.abort("late"), TIMEOUT_MS);
  try {
    const answer = await fetch(`page.json?${query}`, { signal });
    if (!answer.ok) throw new Error(answer.statusText);
    const state = await answer.json();
    show(state);
    if (chosen === query.get("chosen")) showChosen(state.chosen);
  } catch {
    if (!isReplaced()) failures += 1;
  } finally {
    clearTimeout(late);
  }
  showHealth();
  if (!isReplaced() && !document.hidden) timer = setTimeout(poll, chosen ? DIALOG_INTERVAL_MS : INTERVAL_MS);
}

function show(state) {
  const isFirst = answeredAt === null;
  failures = 0;
  answeredAt = Date.now();
  lastVerdict = verdict(state);
  showTroubles(state);
  showInstances(state);
  showCollections(state);
  showTotals(state);
  receiveEvents(state);
  showStreams(state);
  showWorkers(state);
  showSession(state.is_signed_in);
  if (isFirst) byId(location.hash.slice(1))?.scrollIntoView(); // the section was hidden or empty until now
}

// The figures also age while a request hangs, or the computer sleeps.
function showAge() {
  showHealth();
  showEvents();
}

byId("name").addEventListener("input", () => {
  wantedRows = ROWS;
  poll();
});
byId("more").addEventListener("click", () => {
  wantedRows += ROWS;
  poll();
});
for (const button of document.querySelectorAll("thead button")) {
  button.addEventListener("click", () => {
    order = order === button.value ? "" : button.value;
    document.querySelector("[aria-sort]")?.removeAttribute("aria-sort");
    if (order) button.parentElement.setAttribute("aria-sort", "descending");
    poll();
  });
}
byId("live").addEventListener("change", poll);
document.addEventListener("visibilitychange", () => {
  showAge();
  if (document.hidden) clearTimeout(timer);
  else poll();
});
setInterval(showAge, 1000);
setUpActions(poll);
