// Talks to the server: the login, feeds and actions.
import { useEffect, useState } from "./vendor/preact.js";
import { LOST, checkStream, send, subscribe } from "./stream.js";

const TICK_MS = 1000;
/** The voters may be retried for a while. */
const ACTION_MS = 60_000;

export async function login(token) {
  const response = await send("login", { method: "POST" }, token).catch(() => {}); // the feed of the mesh reports a lost server
  if (response?.ok) localStorage.setItem("key", (await response.json()).key);
}

/** Trigger an action. Returns the error message, or nothing on success. */
export async function act(name, subject) {
  try {
    const response = await send(`actions/${name}?of=${encodeURIComponent(subject)}`, { method: "POST", signal: AbortSignal.timeout(ACTION_MS) });
    return (await response.json()).error;
  } catch {
    return `${LOST} It is not known whether the change was made.`;
  }
}

/**
 * The state of a feed: its `data` with the time `at` which that was sent, an `error`, or `locked`. It is {} at first.
 * An error that may pass leaves the last data, which is then stale. See `subscribe` for `isLast`.
 */
export function useFeed(name, subject = "", { onData, isLast } = {}) {
  const [state, setState] = useState({});
  useEffect(() => subscribe(name, subject, (next) => {
    if (next.data) onData?.(next.data);
    setState((before) => (next.keepsData && before.subject === subject ? { ...before, error: next.error } : { ...next, subject }));
  }, isLast), [name, subject]);
  return state.subject === subject ? state : {};
}

/** Keep the metrics of what is on the screen fresh: "map", "health", or routes. */
export function useWatch(shown) {
  const subjects = shown.join(" ");
  useEffect(() => subscribe("watch", subjects, () => {}), [subjects]);
}

/** Draw the page regularly, so that ages grow even if nothing arrives. */
export function useClock() {
  const [, setNow] = useState();
  useEffect(() => {
    const timer = setInterval(() => {
      checkStream();
      setNow(Date.now());
    }, TICK_MS);
    return () => clearInterval(timer);
  }, []);
}
