// The guide's page, or with `&stock` CopilotKit's own Stop. The query of the URL starts with the thread's id.
import { HttpAgent, useAgent, useAgentContext } from "@copilotkit/react-core/v2";
import { createRoot } from "react-dom/client";
import { Copilot } from "./Copilot.jsx";
import { DeskAgent } from "./DeskAgent.js";

const [id, stock] = location.search.slice(1).split("&");
if (stock) DeskAgent.prototype.abortRun = HttpAgent.prototype.abortRun;

function OpenOrder() {
  useAgentContext({ description: "order", value: "A7" });
  window.agent = useAgent().agent;
}

const main = document.querySelector("main");
main.style.height = "100vh";
createRoot(main).render(<Copilot id={id}><OpenOrder /></Copilot>);
