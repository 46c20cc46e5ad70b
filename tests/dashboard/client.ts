// A client that is generated from the OpenAPI document of the office. See test_api_clients.py.
import createClient from "openapi-fetch";
import type { paths } from "./converge.js";

declare const process: { argv: string[] };
const [baseUrl, key] = process.argv.slice(2);
const client = createClient<paths>({ baseUrl, headers: { Authorization: `Bearer ${key}` } });

function ok<T>({ data, error }: { data?: T; error?: { error: string } }): T {
  if (data === undefined) throw new Error(error?.error);
  return data;
}

async function ended(task: string) {
  return ok(await client.GET("/tasks/{task}", { params: { path: { task }, query: { wait: 30 } } }));
}

const sum = ok(await client.POST("/tasks/add", { body: { a: 2, b: 3 }, params: { query: { wait: 30 } } }));
const invoice = ok(await client.POST("/tasks/shipped%2Finvoice", { body: { total: "9.50", lines: [], via: "post" } }));

const asked = ok(await client.POST("/tasks/support", { body: "Why?", params: { query: { session: "ann" } } }));
ok(await client.POST("/tasks/{task}/cancel", { params: { path: { task: asked.id } } }));

const refund = ok(await client.POST("/tasks/refund", { body: { euros: 40 } }));
let approval;
while (!(approval = ok(await client.GET("/approvals"))[0])) await new Promise((done) => setTimeout(done, 50));
ok(await client.POST("/approvals/{id}/approve", { params: { path: { id: approval.id } }, body: { reason: "fine" } }));

const other = ok(await client.POST("/tasks/{task}", { params: { path: { task: "later" } }, body: { any: 1 } }));
const bulk = ok(await client.POST("/bulk/cancel", { body: { ids: [other.id] } }));

const results = [sum.result, (await ended(invoice.id)).result, (await ended(asked.id)).state];
console.log(JSON.stringify([...results, (await ended(refund.id)).result, bulk.count]));

// tsc fails if one of these compiles.
export function mistakes() {
  // @ts-expect-error
  client.POST("/tasks/add", { body: { a: 2, b: "3" } });
  // @ts-expect-error
  client.POST("/tasks/add", { body: { a: 2 } });
  // @ts-expect-error
  client.POST("/tasks/shipped%2Finvoice", { body: { total: "1", lines: [], via: "fax" } });
  // @ts-expect-error
  client.POST("/tasks/ad", { body: { a: 2, b: 3 } });
}
