// Talks to the server: the login, feeds and actions.
import { useEffect, useState } from "./vendor/preact.js";

const RETRY_MS = 3000;
const [POLL_MS, WATCH_MS] = [500, 3000];
const LOST = "The console does not respond. Is `meshfold ui` still running?";

function send(path, subject, options, secret = localStorage.getItem("key")) {
  return fetch(`api/${path}?of=${encodeURIComponent(subject)}`, { ...options, headers: { authorization: `Bearer ${secret}` } });
}

export async function login(token) {
  const response = await send("login", "", { method: "POST" }, token);
  if (response.ok) localStorage.setItem("key", (await response.json()).key);
}

/** Trigger an action. Returns the error message, or nothing on success. */
export async function act(name, subject) {
  try {
    return (await (await send(`actions/${name}`, subject, { method: "POST" })).json()).error;
  } catch {
    return LOST;
  }
}

async function* lines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const whole = (rest + chunk.value).split("\n");
    rest = whole.pop();
    yield* whole.map((line) => JSON.parse(line));
  }
}

/** Show each document of a feed. Returns the text of the error that ended it, if any. */
async function follow(name, subject, signal, show) {
  const response = await send(`feeds/${name}`, subject, { signal });
  if (response.status === 401) return void show({ locked: true });
  if (!response.ok) return LOST;
  let data = {};
  for await (const line of lines(response)) {
    if (line.error) return line.error;
    data = { ...data, ...line.set };
    for (const key of line.gone) delete data[key];
    show({ data });
  }
}

function useVisible() {
  const [visible, setVisible] = useState(!document.hidden);
  useEffect(() => {
    const update = () => setVisible(!document.hidden);
    document.addEventListener("visibilitychange", update);
    return () => document.removeEventListener("visibilitychange", update);
  }, []);
  return visible;
}

/**
 * The state of a feed: {data}, {error}, {locked}, or {} at first. An error replaces the data, so old metrics never look live.
 * With `once` it is not requested again after an error or when the tab comes back, because that is expensive.
 */
export function useFeed(name, subject = "", { onData, once = false } = {}) {
  const [state, setState] = useState({});
  const visible = useVisible() || once;
  useEffect(() => {
    if (!visible) return;
    const stop = new AbortController();
    const show = (next) => {
      if (next.data) onData?.(next.data);
      setState(next);
    };
    const run = async () => {
      const error = await follow(name, subject, stop.signal, show).catch(() => LOST);
      if (!error || stop.signal.aborted) return;
      setState({ error });
      if (!once) setTimeout(run, RETRY_MS);
    };
    run();
    return () => stop.abort();
  }, [name, subject, visible]);
  return state;
}

/** Keep metrics fresh. `shown` returns what is on the screen: "map", "health", or routes. */
export function useWatch(shown) {
  useEffect(() => {
    let reported = { at: 0 };
    const report = () => {
      const subjects = shown().join(" ");
      if (document.hidden || (subjects === reported.subjects && performance.now() - reported.at < WATCH_MS)) return;
      reported = { subjects, at: performance.now() };
      send("feeds/watch", subjects).then((response) => response.text()).catch(() => {}); // the feed of the mesh reports a lost server
    };
    const timer = setInterval(report, POLL_MS);
    report();
    return () => clearInterval(timer);
  }, []);
}
