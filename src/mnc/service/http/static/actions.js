// The web UI's sign-in and its actions on collections. The server authorizes every request.
//
// The dialog never predicts what a request will do, because somebody else may send another one. It
// shows the state that the instance reports, and its buttons stay where they are, so that a second
// click can't hit another action. They are disabled until a request is answered, with
// `aria-disabled`, because the attribute `disabled` would take the keyboard's focus away.

import { byId, restoreFocus, setMessage, setTexts } from "./dom.js";
import { localTime, requestLines, stateText } from "./text.js";

const TIMEOUT_MS = 30000;
const NO_ANSWER = "This instance is not responding.";
const UNKNOWN_OUTCOME = `${NO_ANSWER} The request may still take effect, so check the state before you repeat it.`;
const CANCEL_REWIND =
  "Consumers may now have outdated versions of documents, so a cancelled rewind is usually followed " +
  "by a snapshot. Let that snapshot complete.\n\nCancel the rewind?";

export let chosen = null; // the name of the collection in the dialog, while it is open
let chosenStatus = null; // null while it is unknown
const unanswered = new Map(); // the action that is being requested, by collection
let failures = []; // of the requests whose dialog was closed before the answer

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
  // The browser checks the time, and decides which keys submit it. Only Rewind is a submit button.
  byId("actions").addEventListener("submit", async (event) => {
    event.preventDefault();
    await act("rewind", chosen).then(refresh);
  });
  byId("actions").addEventListener("click", async (click) => {
    if (!click.target.matches("button")) return;
    const { type, name, value, dataset, ariaDisabled } = click.target;
    if (ariaDisabled === "true" || isDoubleClick(click)) click.preventDefault();
    else if (dataset.agoS) byId("since").value = localTime(Date.now() - dataset.agoS * 1000);
    else if (name === "action" && type === "button") await act(value, chosen).then(refresh);
  });
  document.querySelector("#expired button").addEventListener("click", () => {
    byId("actions-name").focus(); // the focus returns here, because the button will be gone
    byId("sign-in").showModal();
  });
  document.querySelector("#failures button").addEventListener("click", ({ target }) => {
    showFailures([]);
    restoreFocus(target, byId("health"));
  });
  // A request changes the order of the rows, so the button that opened the dialog may be gone.
  byId("actions").addEventListener("close", () => {
    if (byId("actions").open) return;
    const buttons = [...byId("rows").querySelectorAll("button")];
    restoreFocus(buttons.find(({ value }) => value === byId("actions-name").textContent), byId("rows"));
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

// `mnc up --demo` prints a URL with the token as its fragment. Others, such as #workers, name a section.
async function signInByAddress() {
  const fragment = location.hash.slice(1);
  if (!fragment || byId(fragment)?.matches("main :is(section, h2)")) return;
  history.replaceState(null, "", location.pathname);
  // A percent sign may be the browser's encoding of another character, or a part of the token.
  await signIn(new Set([decoded(fragment), fragment]));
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
      showMessage(byId("actions"), waitingText()); // it may have said to sign in first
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
  showMessage(byId("actions"), waitingText());
  byId("actions").showModal();
}

// `status` is that of the chosen collection, or null if it is unknown.
export function showChosen(status) {
  chosenStatus = status;
  const lines = status ? [stateText(status), ...requestLines(status)] : ["unknown"];
  setMessage(byId("outcome"), `State: ${lines.join("\n")}`);
  showButtons();
}

function showButtons() {
  // An owner that doesn't respond may still have a snapshot to cancel.
  const { state = "unknown", requests = [] } = chosenStatus ?? {};
  const isBackfill = (it) => ["snapshot", "rewind"].includes(it.action) && ["waiting", "running"].includes(it.state);
  const mayCancel = state === "unknown" || requests.some(isBackfill);
  for (const button of byId("actions").querySelectorAll("[name=action]"))
    button.ariaDisabled = unanswered.has(chosen) || (button.value === "cancel" && !mayCancel);
}

function waitingText() {
  return unanswered.has(chosen) ? `Requesting the ${unanswered.get(chosen)}…` : "";
}

async function act(action, collection) {
  const isRewinding = chosenStatus?.requests?.some((it) => it.action === "rewind" && it.count && !it.ended_at);
  if (action === "cancel" && isRewinding && !confirm(CANCEL_REWIND)) return;
  // The field has a local time, and the server wants one with a time zone.
  const details = action === "rewind" ? { to: new Date(byId("since").value).toISOString() } : {};
  unanswered.set(collection, action);
  showButtons();
  showMessage(byId("actions"), waitingText());
  const { problem, outcome } = await send({ action, collection, ...details });
  unanswered.delete(collection);
  showButtons();
  if (chosen === collection) {
    showMessage(byId("actions"), problem ?? outcome);
    if (action === "rewind" && !problem) byId("since").value = ""; // another Enter must not repeat it
  } else if (problem) showFailures([...failures, `The request to ${action} ${collection}: ${problem}`]);
}

// Sends a request, after asking the user if the server has a warning.
async function send(request, confirmed = false) {
  const { problem, warning } = await post("actions", { ...request, confirmed }, UNKNOWN_OUTCOME);
  if (!warning) return { problem, outcome: `Requested the ${request.action}.` };
  const isConfirmed = confirm(`${warning.replaceAll("`", '"')}.\n\nRequest the snapshot anyway?`);
  return isConfirmed ? send(request, true) : { outcome: "Nothing was requested." };
}

function showFailures(lines) {
  failures = lines;
  byId("failures").hidden = !lines.length;
  setMessage(document.querySelector("#failures p"), lines.join("\n"));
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
