// The guide's page, or with `&stock` CopilotKit's own Stop. The query of the URL starts with the thread's id.
import { HttpAgent, useAgent, useAgentContext, useCopilotKit, useFrontendTool } from "@copilotkit/react-core/v2";
import { createRoot } from "react-dom/client";
import { Copilot } from "./Copilot.jsx";
import { DeskAgent } from "./DeskAgent.js";
import { paint } from "./paint.js";

const [id, stock] = location.search.slice(1).split("&");
if (stock) DeskAgent.prototype.abortRun = HttpAgent.prototype.abortRun;

function OpenOrder() {
  useAgentContext({ description: "order", value: "A7" });
  window.agent = useAgent().agent;
  window.copilotkit = useCopilotKit().copilotkit;
}

// Shared state: each request has `agent.state`, and a tool of the page changes it.
function Product() {
  const { agent } = useAgent();
  const setColor = (color) => agent.setState({ ...agent.state, color });
  useFrontendTool({
    name: "set_color",
    reconnectBehavior: "resume-pending",
    handler: async ({ color }) => {
      await paint(color);
      setColor(color);
    },
  }, [agent]);
  return <><output>{agent.state.color}</output><button onClick={() => setColor("red")}>Red</button></>;
}

const main = document.querySelector("main");
main.style.height = "100vh";
createRoot(main).render(<Copilot id={id}><OpenOrder /><Product /></Copilot>);
