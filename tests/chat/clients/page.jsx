// An ordinary page with useChat. The thread's id is the query of its URL.
import { useChat } from "@ai-sdk/react";
import { DefaultChatTransport, lastAssistantMessageIsCompleteWithApprovalResponses, validateUIMessages } from "ai";
import { createRoot } from "react-dom/client";

const id = location.search.slice(1);
const headers = { "x-user": "ann" };
const transport = new DefaultChatTransport({ headers });

function Part({ part, decide }) {
  if (part.type === "step-start") return null;
  const label = part.text ?? part.filename ?? `${part.type} ${part.state}`;
  return (
    <>
      <span>{label}</span>
      {part.state === "approval-requested" && (
        <>
          <button id="yes" onClick={() => decide({ id: part.approval.id, approved: true })}>Yes</button>
          <button id="no" onClick={() => decide({ id: part.approval.id, approved: false })}>No</button>
        </>
      )}
    </>
  );
}

function Chat({ messages }) {
  const sendAutomaticallyWhen = lastAssistantMessageIsCompleteWithApprovalResponses;
  const chat = useChat({ id, transport, messages, resume: true, sendAutomaticallyWhen });
  window.chat = chat;
  return chat.messages.map((message) => (
    <p key={message.id}>
      {message.parts.map((part, index) => <Part key={index} part={part} decide={chat.addToolApprovalResponse} />)}
    </p>
  ));
}

const response = await fetch(`/api/chat/${id}`, { headers });
const messages = await response.json();
if (messages.length) await validateUIMessages({ messages });
createRoot(document.querySelector("main")).render(<Chat messages={messages} />);
