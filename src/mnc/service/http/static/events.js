// The list of latest events.
//
// The list is *held* while Live is off or a payload is open. An erased document must disappear from
// it all the same, so the polls ask whether the held events still exist. A document is concealed for
// as long as that is unconfirmed, as when the instance doesn't respond or the tab was hidden.

import { byId, setMessage, setTexts, showList } from "./dom.js";
import { earlierDate, timeOfDay } from "./text.js";

const CHECK_AFTER_MS = 10000;
const CONCEAL_AFTER_MS = 25000; // the instance's list may itself be half a minute old
const CONCEALED = {
  document_id: "hidden",
  payload: "The document is hidden until this instance confirms that it hasn't been erased.",
};

let listed = []; // each event has `confirmedAt`, the last time at which it was known to exist

const keyOf = ({ stream, stream_seq, stored_at_s }) => `${stream} ${stream_seq} ${stored_at_s}`;
const hasDocument = ({ payload }) => payload !== null;
const isHeld = () => !byId("live").checked || Boolean(byId("stored").querySelector("[open]"));

// Adds what the list needs to the query of a poll.
export function askForEvents(query) {
  if (!byId("live").checked) query.set("events", "off");
  if (!isHeld()) return;
  for (const event of listed.filter(hasDocument))
    if (Date.now() - event.confirmedAt > CHECK_AFTER_MS) query.append("held", keyOf(event));
}

// `held` says for some keys whether the event still exists.
export function receiveEvents({ events, held }) {
  if (events && !isHeld()) {
    const { latest, problem, is_loading } = events;
    listed = latest.map((event) => ({ ...event, confirmedAt: Date.now() }));
    const none = is_loading ? "Loading…" : "No events are stored.";
    setMessage(byId("quiet"), problem ?? (latest.length ? "" : none));
  }
  listed = listed.filter((event) => held[keyOf(event)] !== false);
  for (const event of listed) if (held[keyOf(event)]) event.confirmedAt = Date.now();
  showEvents();
}

export function showEvents() {
  // The newest event of each earlier day is headed by its date.
  const dates = listed.map((event) => earlierDate(event.stored_at_s * 1000));
  const items = listed.map((event, index) => ({
    ...event,
    ...(hasDocument(event) && Date.now() - event.confirmedAt > CONCEAL_AFTER_MS && CONCEALED),
    date: dates[index] === dates[index - 1] ? "" : dates[index],
  }));
  showList(byId("stored"), items, { template: "event", keyOf, fill: fillEvent });
}

function fillEvent(item, { date, stored_at_s, collection, operation, is_dead_letter, document_id, payload }) {
  setTexts(item, {
    ".date": date,
    time: timeOfDay(stored_at_s * 1000),
    ".operation": operation,
    ".source": is_dead_letter ? `${collection}, dead letter` : collection,
    summary: document_id ?? "payload",
    pre: payload ?? "",
  });
  if (is_dead_letter) item.dataset.level = "warning";
  item.querySelector("details").hidden = payload === null;
}
