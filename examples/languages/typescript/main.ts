import { setTimeout } from "node:timers/promises";
import createClient from "openapi-fetch";
import type { components, paths } from "./api.js";

type Order = { count: number; cents: number };
type Result<T> = { data?: T; error?: components["schemas"]["Problem"] };

const api = createClient<paths>({ baseUrl: process.env.API_URL, headers: { Authorization: `Bearer ${process.env.API_TOKEN}` } });
const ROUTE = "/v1/routes/{owner}/{family}/{stream}";
const orders = { path: { owner: "shared", family: "shop", stream: "orders", consumer: "totals" } };
const totals = { path: { owner: "shared", family: "shop", stream: "totals" } };

/** Retry a request after network errors and retryable problems. All requests below are safe to retry. */
async function retry<T>(request: () => Promise<Result<T>>): Promise<T> {
  while (true) {
    const { data, error } = await request().catch((cause): Result<T> => (console.error(String(cause)), {}));
    if (data) return data;
    if (error?.retryable === false) throw new Error(`${error.detail}; ${error.fix}`);
    await setTimeout(1000);
  }
}

await retry(() => api.PUT(ROUTE, { params: orders, body: { schema: { count: "int", cents: "int" } } }));
await retry(() => api.PUT(ROUTE, { params: totals, body: { schema: "int" } }));
console.log("waiting for orders");

const producer = crypto.randomUUID();
let sequence = 1;
while (true) {
  const { deliveries } = await retry(() => api.POST(`${ROUTE}/consumers/{consumer}/fetch`, { params: orders, body: { wait: 20 } }));
  if (deliveries.length === 0) continue;
  const events = deliveries.map(({ event: { id, value, ...envelope } }) => {
    const { count, cents } = value as Order;
    const { key, time, taints, labels, traceparent } = envelope;
    return { value: count * cents, parents: [id], key, time, taints, labels, traceparent };
  });
  await retry(() => api.POST(`${ROUTE}/events`, { params: totals, body: { events, producer, sequence } }));
  sequence += events.length;
  const receipts = deliveries.map((delivery) => delivery.receipt);
  await retry(() => api.POST(`${ROUTE}/consumers/{consumer}/ack`, { params: orders, body: { receipts } }));
  for (const { key, value } of events) console.log(`${key}: ${value} cents`);
}
