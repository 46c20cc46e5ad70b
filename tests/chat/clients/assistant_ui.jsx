// The guide's page, or with `&stock` assistant-ui's own runtime. The query of the URL starts with the thread's id.
import { AssistantChatTransport, useChatRuntime } from "@assistant-ui/ai-sdk";
import { AssistantRuntimeProvider, useAui } from "@assistant-ui/react";
import { createRoot } from "react-dom/client";
import { Assistant } from "./Assistant.jsx";
import { loadThread } from "./desk.js";
import { paint } from "./paint.js";
import { Thread } from "./Thread.jsx";
import { toolkit } from "./toolkit.jsx";

toolkit.set_color = { type: "frontend", execute: ({ color }) => paint(color) };

const [id, stock] = location.search.slice(1).split("&");
const transport = new AssistantChatTransport({
  headers: { "x-user": "ann" },
  prepareSendMessagesRequest: ({ messages, trigger }) => ({ body: { id, messages, trigger } }),
});

function Stock() {
  return (
    <AssistantRuntimeProvider runtime={useChatRuntime({ transport })}>
      <Thread />
    </AssistantRuntimeProvider>
  );
}

function Probe() {
  window.aui = useAui();
}

const messages = await loadThread(id);
const page = stock ? <Stock /> : <Assistant id={id} messages={messages}><Probe /></Assistant>;
createRoot(document.querySelector("main")).render(page);
