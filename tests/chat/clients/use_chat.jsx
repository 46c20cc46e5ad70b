// An ordinary page with the guide's `useDesk`. The thread's id is the query of its URL.
import { validateUIMessages } from "ai";
import { createRoot } from "react-dom/client";
import { listThreads, loadThread, useDesk } from "./desk.js";

const id = location.search.slice(1);

function Part({ part, decide }) {
  if (part.type === "step-start") return null;
  const label = part.text ?? part.filename ?? `${part.type} ${part.state}`;
  return (
    <>
      <span className={part.toolCallId && "call"}>{label}</span>
      {part.state === "approval-requested" && (
        <>
          <button id="yes" onClick={() => decide(part, true)}>Allow</button>
          <button id="no" onClick={() => decide(part, false)}>Deny</button>
        </>
      )}
    </>
  );
}

function Chat({ messages }) {
  const chat = useDesk(id, messages);
  Object.assign(window, { chat, listThreads });
  return chat.messages.map((message) => (
    <p key={message.id}>
      {message.parts.map((part, index) => <Part key={index} part={part} decide={chat.decide} />)}
    </p>
  ));
}

const messages = await loadThread(id);
if (messages.length) await validateUIMessages({ messages });
createRoot(document.querySelector("main")).render(<Chat messages={messages} />);
