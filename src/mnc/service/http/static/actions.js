// The web UI's sign-in and its actions on collections. The server authorizes every request.
//
// The dialog never predicts what a request will do, because somebody else may send another one. It
// shows the state that the instance reports, and its buttons stay where they are, so that a second
// click can't hit another action.

import { byId, setMessage, setTexts } from "./dom.js";
import { localTime, requestLines, stateText } from "./text.js";

const TIMEOUT_MS = 30000;
const NO_ANSWER = "This instance is not responding.";
const UNKNOWN_OUTCOME = `${NO_ANSWER} The request may still take effect, so check the state before you repeat it.`;
const CANCEL_REWIND =
  "Consumers may now have outdated versions of documents, so a cancelled rewind is usually followed " +
  "by a snapshot. Let that snapshot complete.\n\nCancel the rewind?";

export let chosen = null; // the name of the collection in the dialog, while it is open
let requests = []; // the `requests` in its status
const unanswered = new Set(); // the collections for which a request is being sent

// `refresh` reloads the instance's state.
export function setUpActions(refresh) {
  byId("sign").addEventListener("click", async (click) => {
    if (isDoubleClick(click)) return;
    if (!document.body.classList.contains("signed-in")) return byId("sign-in").showModal();
    const { problem } = await post("sign-out", {}, `${NO_ANSWER} You may still be signed in.`);
    refresh();
    if (problem) alert(problem);
  });
  byId("sign-in").addEventListener("submit", async (event) => {
    event.preventDefault();
    await signIn([byId("token").value]).then(refresh);
  });
  byId("actions").addEventListener("submit", (event) => event.preventDefault());
  byId("since").addEventListener("keydown", async ({ key, repeat }) => {
    if (key === "Enter" && !repeat) await act("rewind", chosen).then(refresh);
  });
  byId("actions").addEventListener("click", async (click) => {
    const { type, value: action, dataset } = click.target;
    if (type !== "button" || action === "close" || isDoubleClick(click)) return;
    if (dataset.agoS) byId("since").value = localTime(Date.now() - dataset.agoS * 1000);
    else await act(action, chosen).then(refresh);
  });
  signInByAddress().then(refresh);
  addEventListener("hashchange", () => signInByAddress().then(refresh));
  for (const dialog of document.querySelectorAll("dialog")) {
    dialog.querySelector("[value=close]").addEventListener("click", (click) => isDoubleClick(click) || dialog.close());
    dialog.addEventListener("close", () => {
      if (!byId("actions").open) chosen = null;
      byId("token").value = "";
      showMessage(dialog, "");
    });
  }
}

function isDoubleClick({ detail }) {
  return detail > 1;
}

// `mnc up --demo` prints a URL with the token as its fragment.
async function signInByAddress() {
  const fragment = location.hash.slice(1);
  history.replaceState(null, "", location.pathname);
  // A percent sign may be the browser's encoding of another character, or a part of the token.
  if (fragment) await signIn(new Set([decoded(fragment), fragment]));
}

function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

// Tries each of `tokens`. If none is accepted, the dialog says why.
async function signIn(tokens) {
  const dialog = byId("sign-in");
  for (const token of tokens) {
    const { problem, status } = await post("sign-in", { token }, NO_ANSWER);
    if (!problem) {
      showMessage(dialog, "");
      return dialog.close();
    }
    showMessage(dialog, status === 404 ? "Nobody can sign in, because HTTP_ADMIN_TOKEN isn't set." : problem);
  }
  if (!dialog.open) dialog.showModal();
}

// `isSignedIn` is null if HTTP_ADMIN_TOKEN isn't set.
export function showSession(isSignedIn) {
  byId("sign").hidden = isSignedIn === null;
  const step = isSignedIn === null ? "Set HTTP_ADMIN_TOKEN" : "Sign in";
  setTexts(document, {
    "#sign": isSignedIn ? "Sign out" : "Sign in",
    "#read-only": isSignedIn ? "" : `${step} to pause, resume, rewind or snapshot a collection here.`,
  });
  document.body.classList.toggle("signed-in", Boolean(isSignedIn));
}

export function openActions(status) {
  chosen = status.collection;
  setTexts(document, { "#actions-name": chosen });
  byId("since").value = "";
  showChosen(status);
  byId("actions").showModal();
}

// `status` is that of the chosen collection, or null if it is unknown.
export function showChosen(status) {
  requests = status?.requests ?? [];
  const lines = status ? [stateText(status), ...requestLines(status)] : ["unknown"];
  setMessage(byId("outcome"), `State: ${lines.join("\n")}`);
  // An owner that doesn't respond may still have a snapshot to cancel.
  const isKnown = status && status.state !== "unknown";
  const mayCancel = ({ action, state }) => ["snapshot", "rewind"].includes(action) && ["waiting", "running"].includes(state);
  byId("cancel").disabled = Boolean(isKnown) && !requests.some(mayCancel);
}

async function act(action, collection) {
  if (unanswered.has(collection)) return;
  if (action === "rewind" && !byId("since").checkValidity()) {
    byId("since").focus();
    return showMessage(byId("actions"), "Enter a valid date and time to rewind to.");
  }
  const isRewinding = requests.some((it) => it.action === "rewind" && it.count && !it.ended_at);
  if (action === "cancel" && isRewinding && !confirm(CANCEL_REWIND)) return;
  // The field has a local time, and the server wants one with a time zone.
  const details = action === "rewind" ? { to: new Date(byId("since").value).toISOString() } : {};
  unanswered.add(collection);
  showMessage(byId("actions"), `Requesting the ${action}…`);
  const message = await send({ action, collection, ...details });
  unanswered.delete(collection);
  if (chosen === collection) showMessage(byId("actions"), message);
}

// Sends a request, after asking the user if the server has a warning. Returns the message to show.
async function send(request, confirmed = false) {
  const { problem, warning } = await post("actions", { ...request, confirmed }, UNKNOWN_OUTCOME);
  if (!warning) return problem ?? `Requested the ${request.action}.`;
  const isConfirmed = confirm(`${warning.replaceAll("`", '"')}.\n\nRequest the snapshot anyway?`);
  return isConfirmed ? send(request, true) : "Nothing was requested.";
}

function showMessage(dialog, text) {
  setMessage(dialog.querySelector("[role=status]"), text);
}

// Returns the server's answer. `problem` is its error message, or `fallback` if there is no answer.
async function post(path, fields, fallback) {
  const request = new AbortController();
  const late = setTimeout(() => request.abort(), TIMEOUT_MS);
  try {
    const answer = await fetch(path, { method: "POST", body: JSON.stringify(fields), signal: request.signal });
    const body = await answer.json();
    return answer.ok ? body : { problem: body.error ?? fallback, status: answer.status };
  } catch {
    return { problem: fallback };
  } finally {
    clearTimeout(late);
  }
}
