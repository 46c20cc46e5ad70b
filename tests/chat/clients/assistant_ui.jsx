// The guide's page, or with `&stock` assistant-ui's own runtime. The query of the URL starts with the thread's id.
import { AssistantChatTransport, useChatRuntime } from "@assistant-ui/ai-sdk";
import { AssistantRuntimeProvider } from "@assistant-ui/react";
import { createRoot } from "react-dom/client";
import { Assistant } from "./Assistant.jsx";
import { loadThread } from "./desk.js";
import { Thread } from "./Thread.jsx";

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

const messages = await loadThread(id);
createRoot(document.querySelector("main")).render(stock ? <Stock /> : <Assistant id={id} messages={messages} />);
