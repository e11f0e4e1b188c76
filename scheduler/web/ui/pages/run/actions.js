// Retrying and marking a task, or one item of an array.

import { api, request } from "../../api.js";
import { Action, Field } from "../../components/action.js";
import { number, taskName } from "../../format.js";
import { html } from "../../ui.js";

/** @param {{ run: Schemas["RunView"], step: Schemas["StepView"], task?: Schemas["TaskView"] }} props */
export function TaskActions({ run, step, task }) {
  const isStepEnded = !["waiting", "open"].includes(step.state);
  const isItemEnded = step.array && !step.mark && task?.state === "ended";
  if (run.instance || !(isStepEnded || isItemEnded)) return null;
  const scope = () =>
    isItemEnded &&
    html`<${Field} label="Apply to" name="target">
      <option value="${step.name}[${task.index}]">Only ${taskName(task)}</option>
      <option value=${step.name} disabled=${!isStepEnded}>All ${number(step.size)} indexes of ${step.name}</option>
    <//>`;
  const retry = ({ target = step.name, ...flags }) =>
    request("POST", api(["runs", run.id, "retry"]), {
      from: [target],
      current: "current" in flags,
      downstream: "downstream" in flags,
    });
  const markButton = (result) => {
    const isSettled = step.state === result && !step.tolerated && (!isItemEnded || task.reason?.kind === result);
    const mark = ({ target = step.name, note }) =>
      request("POST", api(["runs", run.id, "tasks", target, "mark"]), { succeeded: result === "succeeded", note });
    return (
      !isSettled &&
      html`<${Action} key=${result} label="Mark ${result}" title="Mark ${step.name} as ${result}" perform=${mark}>
        <p>This changes the result without running the task. Downstream tasks that never started are evaluated again.</p>
        ${scope()}
        <${Field} label="Reason" name="note" required maxlength="1000" />
      <//>`
    );
  };
  return html`
    ${markButton("succeeded")}
    ${markButton("failed")}
    <${Action} key="retry" label="Retry from here" title="Retry from ${step.name}" perform=${retry}>
      <p>This reruns the task and everything downstream of it, even if they succeeded.</p>
      <p>The run's other failed tasks are retried too${isItemEnded && ", unless you choose one index"}.</p>
      ${scope()}
      ${run.newer_version && html`<label><input type="checkbox" name="current" /> Use version ${run.newer_version} of the job</label>`}
      <label><input type="checkbox" name="downstream" /> Then rerun the downstream jobs</label>
    <//>`;
}
