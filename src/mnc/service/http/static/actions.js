// What people can do once they are signed in. The server checks all of it.

export const byId = (id) => document.getElementById(id);

let known = []; // the collections that are shown
let chosen = null; // the name of the one in the dialog
const pauses = new Map(); // whether somebody has just paused or resumed it, until its state shows that

// `refresh` shows the new state of the instance.
export function setUpActions(refresh) {
  byId("sign").addEventListener("click", async () => {
    if (!document.body.classList.contains("signed-in")) return byId("sign-in").showModal();
    await post("sign-out", {});
    refresh();
  });
  byId("sign-in").addEventListener("submit", async (event) => {
    event.preventDefault();
    const problem = await post("sign-in", { token: byId("token").value });
    tell(byId("sign-in"), problem);
    if (problem) return;
    byId("sign-in").close();
    refresh();
  });
  byId("rows").addEventListener("click", ({ target }) => {
    if (!target.matches(".change button")) return;
    chosen = target.closest("tr").querySelector(".name").textContent;
    byId("change-name").textContent = chosen;
    showPause();
    byId("change").showModal();
  });
  byId("change").addEventListener("submit", (event) => event.preventDefault());
  byId("change").addEventListener("click", async ({ target }) => {
    const action = target.value;
    if (target.type !== "button" || action === "close") return;
    if (target.dataset.agoS) return choose(Date.now() - target.dataset.agoS * 1000);
    if (action === "rewind" && !byId("since").reportValidity()) return;
    tell(byId("change"), "…");
    // The field has a local time, and the server wants one with a time zone.
    const details = action === "rewind" ? { to: new Date(byId("since").value).toISOString() } : {};
    const problem = await post("actions", { action, collection: chosen, ...details });
    if (!problem && (action === "pause" || action === "resume")) pauses.set(chosen, action === "pause");
    const waits = isPaused() && (action === "snapshot" || action === "rewind");
    const begins = waits ? "when the collection is resumed" : "within seconds";
    tell(byId("change"), problem || `Requested. It begins ${begins}.`);
    refresh();
  });
  signInByAddress().then(refresh);
  for (const dialog of document.querySelectorAll("dialog")) {
    dialog.querySelector("[value=close]").addEventListener("click", () => dialog.close());
    dialog.addEventListener("close", () => {
      byId("token").value = "";
      tell(dialog, "");
    });
  }
}

// `mnc up --demo` shows an address that ends in the token.
async function signInByAddress() {
  const token = location.hash.slice(1);
  history.replaceState(null, "", location.pathname);
  if (token) await post("sign-in", { token });
}

// `isSignedIn` is null if nobody can sign in.
export function showActions(isSignedIn, collections) {
  byId("sign").hidden = isSignedIn === null;
  byId("sign").textContent = isSignedIn ? "Sign out" : "Sign in";
  document.body.classList.toggle("signed-in", Boolean(isSignedIn));
  known = collections;
  for (const { collection, state } of known)
    if (pauses.get(collection) === (state === "paused")) pauses.delete(collection);
  showPause();
}

// Says whether the chosen collection is paused, or soon will be; undefined if nobody knows.
function isPaused() {
  const found = known.find(({ collection, state }) => collection === chosen && state !== "unknown");
  return pauses.get(chosen) ?? (found && found.state === "paused");
}

function showPause() {
  const [pause, resume] = [byId("pause"), byId("resume")];
  const focused = document.activeElement;
  pause.hidden = isPaused() === true;
  resume.hidden = isPaused() === false;
  if (focused === pause && pause.hidden) resume.focus();
  if (focused === resume && resume.hidden) pause.focus();
}

// The field counts whole seconds, as if the local time were UTC.
function choose(then) {
  const local = then - new Date(then).getTimezoneOffset() * 60000;
  byId("since").valueAsNumber = Math.floor(local / 1000) * 1000;
}

function tell(dialog, text) {
  dialog.querySelector("[role=status]").textContent = text;
}

// Returns what went wrong, or an empty text.
async function post(path, fields) {
  try {
    const answer = await fetch(path, { method: "POST", body: JSON.stringify(fields) });
    return answer.ok ? "" : (await answer.json()).error;
  } catch {
    return "This instance doesn't answer. Try again.";
  }
}
