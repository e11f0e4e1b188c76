import { api, request } from "../api.js";
import { useLive, useOnce } from "../live/hooks.js";
import { Action } from "../parts/action.js";
import { Card, Choice, Empty, Facts, Heading, Loaded } from "../parts/basics.js";
import { Graph } from "../parts/graph.js";
import { LineageLink } from "../parts/lineage.js";
import { JobName, RunId, TaskCounts, Took } from "../parts/runs.js";
import { Timeline } from "../parts/timeline.js";
import { html } from "../ui.js";
import { counted, instant, runCause, shortId } from "../words.js";
import { Cause, NotStarted, Waits } from "./run/notes.js";
import { Task } from "./run/task.js";
import { Why } from "./run/why.js";

const FILTERS = { "": "All", running: "Running", failed: "Failed" };
const SPANS = { "": "Last repetition", whole: "Whole run" };

export function Run({ parts, query }) {
  const live = useLive(api(parts));
  const run = live.data;
  if (!run) return html`<${Heading} title="Run" /><${Loaded} from=${live} />`;
  const above = html`<a href="/runs">Runs</a> / <${JobName} tenant=${run.tenant} job=${run.job} />`;
  return html`
    <${Heading} title="${run.job} ${shortId(run.id)}" above=${above} state=${run.status}>
      <${LineageLink} tenant=${run.tenant} job=${run.job} version=${run.version} subject=${run.id} />
      <${Actions} run=${run} />
    <//>
    <${Facts} of=${facts(run)} />
    ${
      run.steps.length
        ? html`<${Details} run=${run} query=${query} />`
        : html`<${Card}><${Empty} text="Only this summary of the run is kept: ${run.reason?.text ?? run.state}." /><//>`
    }`;
}

const facts = (run) => ({
  Created: instant(run.created_ms),
  Took: html`<${Took} run=${run} />${run.retries && " since it was repeated"}`,
  Tasks: html`<${TaskCounts} run=${run} />`,
  Cause: runCause(run),
  Window: run.window,
  "Scheduled for": run.nominal_ms !== run.created_ms && instant(run.nominal_ms),
  Version: run.newer_version ? `${run.version} (the job has ${run.newer_version})` : run.version,
  Follows: run.follows && html`<${RunId} id=${run.follows} />`,
  Retried: run.retries && `${counted(run.retries.count, "time")}, last by ${run.retries.by}`,
  End: run.status === "cancelled" && run.reason.text,
  Parameters: Object.entries(run.params)
    .map((pair) => pair.join("="))
    .join(", "),
});

function Actions({ run }) {
  const post = (verb, body) => () => request("POST", api(["runs", run.id, verb]), body);
  if (run.state !== "ended") {
    return html`<${Action} key="cancel" label="Cancel run" kind="danger" title="Cancel this run"
      perform=${post("cancel")}>
      <p>Its running tasks are stopped. You can repeat the rest later.</p>
    <//>`;
  }
  if (run.collapsed || run.reason?.word === "succeeded") return null;
  return html`
    ${
      run.newer_version &&
      html`<${Action} label="Retry with version ${run.newer_version}" perform=${post("retry", { current: true })} />`
    }
    <${Action} label="Retry what failed" kind="primary" perform=${post("retry")} />`;
}

/** The task of the address. Without one: that which failed, or else the furthest step that has begun. */
function select({ steps }, failed, query) {
  if (query.task) return { task: query.task, index: Number(query.index) || 0 };
  if (failed) return { task: failed.name, index: failed.index };
  const step =
    steps.find((step) => step.live || step.backoff) ?? steps.findLast((step) => step.succeeded || step.failed);
  return { task: (step ?? steps[0]).name, index: 0 };
}

function Details({ run, query }) {
  const isGraph = query.view === "graph";
  const withSpec = useOnce(isGraph && api(["runs", run.id], { with_spec: true }), run.version);
  const failures = useLive(run.tasks_failed > 0 && api(["runs", run.id, "tasks"], { failed_only: true, page_size: 1 }));
  const failed = failures.data?.items[0];
  const selected = select(run, failed, query);
  // Hours may lie between a failure and its repetition. Beside them, no bar could be seen.
  const from = run.retries && query.span !== "whole" ? run.retries.at_ms : run.created_ms;
  const timeline = html`<${Timeline} run=${run} from=${from} selected=${selected} only=${query.only} />
    ${!query.only && html`<${NotStarted} run=${run} />`}`;
  const tools = html`
    ${!isGraph && run.retries && html`<${Choice} name="span" value=${query.span} choices=${SPANS} />`}
    ${!isGraph && html`<${Choice} name="only" value=${query.only} choices=${FILTERS} />`}
    <${Choice} name="view" value=${query.view} choices=${{ "": "Timeline", graph: "Graph" }} />`;
  const graph = ({ spec }) =>
    spec && html`<${Graph} tasks=${spec.tasks} steps=${run.steps} selected=${selected.task} />`;
  return html`
    ${(failed || run.status === "failed") && html`<${Cause} run=${run} task=${failed} />`}
    <${Waits} run=${run} />
    <${Card} title="Tasks" tools=${tools}>
      ${isGraph ? html`<${Loaded} from=${withSpec}>${graph}<//>` : timeline}
    <//>
    <${Why} run=${run} />
    <${Task} run=${run} selected=${selected} query=${query} />`;
}
