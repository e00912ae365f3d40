// The web UI's sign-in and its actions on collections. The server authorizes every request.

export const byId = (id) => document.getElementById(id);

let known = []; // the collections that are shown
let chosen = null; // the name of the collection in the dialog
// By collection, a pause (true) or resume (false) that was requested but isn't in its state yet.
const pauses = new Map();

// `refresh` reloads the instance's state.
export function setUpActions(refresh) {
  byId("sign").addEventListener("click", async () => {
    if (!document.body.classList.contains("signed-in")) return byId("sign-in").showModal();
    await post("sign-out", {});
    refresh();
  });
  byId("sign-in").addEventListener("submit", async (event) => {
    event.preventDefault();
    const { problem = "" } = await post("sign-in", { token: byId("token").value });
    showMessage(byId("sign-in"), problem);
    if (problem) return;
    byId("sign-in").close();
    refresh();
  });
  byId("rows").addEventListener("click", ({ target }) => {
    if (!target.matches(".actions button")) return;
    chosen = target.closest("tr").querySelector(".name").textContent;
    byId("actions-name").textContent = chosen;
    showPause();
    byId("actions").showModal();
  });
  byId("actions").addEventListener("submit", (event) => event.preventDefault());
  byId("actions").addEventListener("click", async ({ target }) => {
    const action = target.value;
    if (target.type !== "button" || action === "close") return;
    if (target.dataset.agoS) return setRewindTime(Date.now() - target.dataset.agoS * 1000);
    if (action === "rewind" && !byId("since").reportValidity()) return;
    showMessage(byId("actions"), "…");
    // The field has a local time, and the server wants one with a time zone.
    const details = action === "rewind" ? { to: new Date(byId("since").value).toISOString() } : {};
    const request = { action, collection: chosen, ...details };
    let { problem, warning } = await post("actions", { ...request, confirmed: false });
    if (warning) {
      // A snapshot of an outbox repeats its messages, with new ids.
      const isConfirmed = confirm(`${warning}.\n\nSend them all again?`);
      if (!isConfirmed) return showMessage(byId("actions"), "Nothing was requested.");
      ({ problem } = await post("actions", { ...request, confirmed: true }));
    }
    if (!problem && (action === "pause" || action === "resume")) pauses.set(chosen, action === "pause");
    const waits = isPaused() && (action === "snapshot" || action === "rewind");
    const begins = waits ? "when the collection is resumed" : "within seconds";
    showMessage(byId("actions"), problem || `Requested. It takes effect ${begins}.`);
    refresh();
  });
  signInByAddress().then(refresh);
  for (const dialog of document.querySelectorAll("dialog")) {
    dialog.querySelector("[value=close]").addEventListener("click", () => dialog.close());
    dialog.addEventListener("close", () => {
      byId("token").value = "";
      showMessage(dialog, "");
    });
  }
}

// `mnc up --demo` prints a URL with the token as its fragment.
async function signInByAddress() {
  const token = location.hash.slice(1);
  history.replaceState(null, "", location.pathname);
  if (token) await post("sign-in", { token });
}

// `isSignedIn` is null if HTTP_ADMIN_TOKEN isn't set.
export function showActions(isSignedIn, collections) {
  byId("sign").hidden = isSignedIn === null;
  byId("sign").textContent = isSignedIn ? "Sign out" : "Sign in";
  document.body.classList.toggle("signed-in", Boolean(isSignedIn));
  known = collections;
  for (const { collection, state } of known)
    if (pauses.get(collection) === (state === "paused")) pauses.delete(collection);
  showPause();
}

// Returns whether the chosen collection is paused, or soon will be; undefined if that is unknown.
function isPaused() {
  const found = known.find(({ collection, state }) => collection === chosen && state !== "unknown");
  return pauses.get(chosen) ?? (found && found.state === "paused");
}

function showPause() {
  const [pause, resume] = [byId("pause"), byId("resume")];
  const focused = document.activeElement;
  pause.hidden = byId("pause-help").hidden = isPaused() === true;
  resume.hidden = byId("resume-help").hidden = isPaused() === false;
  if (focused === pause && pause.hidden) resume.focus();
  if (focused === resume && resume.hidden) pause.focus();
}

// `valueAsNumber` takes a local time as if it were UTC, and the field only has whole seconds.
function setRewindTime(then) {
  const local = then - new Date(then).getTimezoneOffset() * 60000;
  byId("since").valueAsNumber = Math.floor(local / 1000) * 1000;
}

function showMessage(dialog, text) {
  dialog.querySelector("[role=status]").textContent = text;
}

// Returns the server's answer, or an error message as `problem`.
async function post(path, fields) {
  try {
    const answer = await fetch(path, { method: "POST", body: JSON.stringify(fields) });
    const body = await answer.json();
    return answer.ok ? body : { problem: body.error };
  } catch {
    return { problem: "This instance is not responding. Try again." };
  }
}
