// node ag_ui.cjs URL THREAD TEXT APPROVES: a new client, as after a reload. Its last line is what it has, as JSON.
const { HttpAgent } = require("@ag-ui/client");

async function main(url, threadId, text, approves) {
  const agent = new HttpAgent({ url, threadId, headers: { "x-user": "ann" } });
  let interrupts = [];
  const subscriber = {
    onTextMessageContentEvent: ({ event }) => console.log(event.delta),
    onRunFinishedEvent: ({ event }) => {
      interrupts = event.outcome?.interrupts ?? [];
    },
  };
  if (text) agent.addMessage({ id: crypto.randomUUID(), role: "user", content: text });
  await agent.runAgent({}, subscriber);
  while (approves && interrupts.length) {
    const resume = interrupts.map(({ id }) => ({ interruptId: id, status: "resolved", payload: { approved: true } }));
    await agent.runAgent({ resume }, subscriber);
  }
  console.log(JSON.stringify({ interrupts: interrupts.length, messages: agent.messages.map(({ content }) => content) }));
}

main(...process.argv.slice(2));
