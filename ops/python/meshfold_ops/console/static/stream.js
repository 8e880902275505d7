// The one response that carries all feeds of this window. `stream.py` describes its lines.
const RETRY_MS = 3000;
/** A request that takes longer is given up, and so is a stream whose newest line is older. */
const TIMEOUT_MS = 15_000;
export const LOST = "The console does not respond. Is `meshfold ui` still running, and can this browser reach it?";

/** The subscriptions by the ids of their current attempts. */
const feeds = new Map();
let attempts = 0;
/** The open stream. `at` is when its newest line was sent, and `offset` converts the console's clock to the browser's. */
let stream;
let retry;

export function send(path, options, secret = localStorage.getItem("key")) {
  return fetch(`api/${path}`, { signal: AbortSignal.timeout(TIMEOUT_MS), ...options, headers: { authorization: `Bearer ${secret}` } });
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

const bodyOf = ({ id }) => JSON.stringify({ stream: id, feeds: Object.fromEntries([...feeds].map(([key, { name, subject }]) => [key, [name, subject]])) });

function start(feed) {
  attempts += 1;
  Object.assign(feed, { id: `${feed.name} ${attempts}`, data: {} });
  feeds.set(feed.id, feed);
  queueMicrotask(update);
}

function stop(feed) {
  clearTimeout(feed.retry);
  feeds.delete(feed.id);
  queueMicrotask(update);
}

function receive(line, at) {
  const feed = feeds.get(line.feed);
  if (!feed) return;
  if ("error" in line) {
    stop(feed);
    if (line.retryable || !feed.isLast) feed.retry = setTimeout(() => start(feed), RETRY_MS);
    return feed.show({ error: line.error, keepsData: line.retryable });
  }
  feed.data = { ...feed.data, ...line.set };
  for (const key of line.gone) delete feed.data[key];
  if (feed.isLast?.(feed.data)) stop(feed);
  feed.show({ data: feed.data, at });
}

async function read(own) {
  const response = await send("stream", { method: "POST", body: own.body, signal: own.abort.signal });
  if (response.status === 401) own.isLocked = true;
  if (!response.ok) return;
  own.isBusy = false;
  update();
  for await (const line of lines(response)) {
    // The line with the least delay gives the offset, so lines that a tunnel has held back are not taken for new ones.
    own.offset = Math.min(own.offset, Date.now() - 1000 * line.sent);
    own.at = 1000 * line.sent + own.offset;
    receive(line, own.at);
  }
}

function close() {
  stream?.abort.abort();
  stream = undefined;
  retry = void clearTimeout(retry);
}

function fail(own) {
  if (own !== stream) return;
  close();
  retry = setTimeout(reconnect, RETRY_MS);
  for (const feed of feeds.values()) feed.show(own.isLocked ? { locked: true } : { error: LOST, keepsData: true });
}

/** Tell the console which feeds are wanted. Only one request is open at a time, so none overtakes another. */
function update() {
  if (document.hidden || retry || !feeds.size || stream?.isBusy) return;
  if (!stream) {
    const own = { id: crypto.randomUUID(), abort: new AbortController(), at: Date.now(), offset: Infinity, isBusy: true };
    for (const feed of feeds.values()) feed.data = {};
    stream = Object.assign(own, { body: bodyOf(own) });
    read(own).catch(() => {}).then(() => fail(own));
  } else if (stream.body !== bodyOf(stream)) {
    const own = Object.assign(stream, { body: bodyOf(stream), isBusy: true });
    send("stream", { method: "PUT", body: own.body }).catch(() => {}).then((response) => {
      own.isBusy = false;
      return response?.ok ? update() : fail(own);
    });
  }
}

/** Open a new stream, unless the page is hidden. */
export function reconnect() {
  close();
  update();
}

/** Give up a stream that has stalled. */
export function checkStream() {
  if (stream && Date.now() - stream.at > TIMEOUT_MS) fail(stream);
}

/**
 * Call `show` with each {data, at}, {error, keepsData} or {locked} of a feed, until the returned function is called.
 * `isLast` recognizes the document that completes a query. Such a feed is repeated only after an error that may pass.
 */
export function subscribe(name, subject, show, isLast) {
  const feed = { name, subject, show, isLast };
  start(feed);
  return () => stop(feed);
}

document.addEventListener("visibilitychange", reconnect);
