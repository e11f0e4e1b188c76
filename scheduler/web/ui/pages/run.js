import { api, path, request } from "../api.js";
import { Action } from "../components/action.js";
import { Card, Empty, Heading, Loaded, Properties, SegmentedControl } from "../components/basics.js";
import { Graph } from "../components/graph.js";
import { Images } from "../components/images.js";
import { LineageLink } from "../components/lineage.js";
import { JobName, RunDuration, RunId, TaskCounts } from "../components/runs.js";
import { Timeline } from "../components/timeline.js";
import { assignments, plural, runCause, shortId, timestamp } from "../format.js";
import { useFetch, useLive } from "../live/hooks.js";
import { html } from "../ui.js";
import { StartAgain } from "./job/start.js";
import { Cause, FAILURES_MAX, Waits, Warnings } from "./run/banners.js";
import { ControlTasks, PendingApprovals } from "./run/control.js";
import { Task } from "./run/task.js";
import { Why } from "./run/why.js";

const FILTERS = { "": "All", running: "Running", failed: "Failed" };
const NODES_SHOWN = 10;
const TIME_RANGES = { "": "Last retry", whole: "Whole run" };

export function Run({ parts, query }) {
  const live = useLive(api(["runs", parts[1]]));
  const run = live.data;
  if (!run) return html`<${Heading} title="Run" /><${Loaded} from=${live} />`;
  const section = run.instance ? html`<a href="/services">Services</a>` : html`<a href="/runs">Runs</a>`;
  const logs = html`<a href=${path(["search"], { q: `run:${run.id} kind:log` })}>Show logs</a>`;
  const breadcrumbs = html`${section} / <${JobName} tenant=${run.tenant} job=${run.job} />`;
  return html`
    <${Heading} title="${run.instance ?? run.job} ${shortId(run.id)}" breadcrumbs=${breadcrumbs} state=${run.status}>
      <${LineageLink} tenant=${run.tenant} job=${run.job} version=${run.version} subject=${run.id} />
      ${!run.instance && html`<${StartAgain} run=${run} /><${Actions} run=${run} />`}
    <//>
    <${Properties} of=${properties(run)} />
    <${Images} images=${run.images} />
    ${
      run.steps.length
        ? html`<${Details} run=${run} query=${query} />`
        : html`<${Card} title="Tasks" tools=${logs}>
            <${Empty} text="This run was compacted to a summary: ${run.reason?.text ?? run.state}." />
          <//>`
    }`;
}

/** @param {Schemas["PreviousSuccess"]} success */
function previousSuccess({ fixed, run, logical_date_ms, outputs }) {
  if (!fixed) return "looked up when the run starts";
  if (!run) return "none: defaults apply";
  const values = assignments(outputs);
  return html`<${RunId} id=${run} /> for ${timestamp(logical_date_ms)}${values && `, with ${values}`}`;
}

/** Names the nodes of a step with `count: per_node`. Its tasks show the rest. */
const nodesOf = ({ name, nodes }) => [
  ...nodes.slice(0, NODES_SHOWN).map((node, index) => `${name}[${index}] on ${node}`),
  ...(nodes.length > NODES_SHOWN ? [`${nodes.length - NODES_SHOWN} more`] : []),
];

/** @param {Schemas["RunView"]} run */
const properties = (run) => ({
  Created: timestamp(run.created_ms),
  Duration: html`<${RunDuration} run=${run} />${run.retries && " since the retry"}`,
  Tasks: html`<${TaskCounts} run=${run} />`,
  "Tolerated failures": run.steps
    .filter((step) => step.tolerated)
    .map((step) => (step.array ? `${step.name} (${step.failed} of ${step.size})` : step.name))
    .join(", "),
  Trigger: runCause(run),
  "Started by": run.started_by,
  Window: run.window,
  "Logical date": run.logical_date_ms !== run.created_ms && timestamp(run.logical_date_ms),
  "Time zone": run.timezone,
  Version: run.newer_version ? `${run.version} (latest is ${run.newer_version})` : run.version,
  "Upstream run": run.upstream_run && html`<${RunId} id=${run.upstream_run} />`,
  "Parent run": run.parent_run && html`<${RunId} id=${run.parent_run} />`,
  Retried: run.retries && `${plural(run.retries.count, "time")}, last by ${run.retries.by}`,
  Result: ["cancelled", "skipped"].includes(run.status) && run.reason.text,
  Parameters: assignments({ ...run.params, ...run.default_params }),
  Variables: assignments(run.variables),
  "Previous success": run.previous && previousSuccess(run.previous),
  Nodes: run.steps.flatMap(nodesOf).join(", "),
});

/** @param {Props<{ run: Schemas["RunView"] }>} props */
function Actions({ run }) {
  const post = (action, body) => () => request("POST", api(["runs", run.id, action]), body);
  if (run.state !== "ended") {
    return html`<${Action} key="cancel" label="Cancel run" kind="danger" title="Cancel this run"
      perform=${(values) => post("cancel", { skip_finally: "skip_finally" in values, force: "force" in values })()}>
      <p>This stops the running tasks and then runs any <code>finally</code> tasks. You can retry the run later.</p>
      <label><input type="checkbox" name="skip_finally" /> Skip the <code>finally</code> tasks</label>
      <label><input type="checkbox" name="force" /> Kill the tasks without a grace period or cleanup</label>
    <//>`;
  }
  if (run.compacted || (["succeeded", "skipped"].includes(run.reason?.kind) && !run.tasks_tolerated)) return null;

  const from = run.retry_advice?.from ?? [];
  const label = from.length ? `Retry failed tasks and all of ${from.join(", ")}` : "Retry failed tasks";
  return html`
    ${
      run.newer_version &&
      html`<${Action} label="Retry with version ${run.newer_version}" perform=${post("retry", { current: true })} />`
    }
    <${Action} label=${label} kind="primary" perform=${post("retry", { from })} />`;
}

/** Returns the task selected in the URL. Defaults to the failed task, or to the last step that has started. */
function select({ steps, tasks_failed }, failed, query) {
  if (query.task) return { task: query.task, index: Number(query.index ?? failed?.index) || 0 };
  if (failed) return { task: failed.name, index: failed.index };

  // The failures are still loading, but the timeline and the graph must open at the right place.
  const failing = steps.find((step) => step.failed > 0 && !step.tolerated);
  if (tasks_failed > 0 && failing) return { task: failing.name, index: 0 };

  const step =
    steps.find((step) => step.live || step.backoff) ?? steps.findLast((step) => step.succeeded || step.failed);
  return { task: (step ?? steps[0]).name, index: 0 };
}

/** @param {Props<{ run: Schemas["RunView"] }>} props */
function Details({ run, query }) {
  const isGraph = query.view === "graph";
  const withSpec = useFetch(isGraph && api(["runs", run.id], { with_spec: true }), run.version);
  const useFailures = (isNeeded, filter) =>
    useLive(isNeeded && api(["runs", run.id, "tasks"], { failed_only: true, ...filter })).data?.items ?? [];
  const isTolerated = (task) => run.steps.some((step) => step.tolerated && step.name === task.name);
  const failures = useFailures(run.tasks_failed > 0, { page_size: FAILURES_MAX }).toSorted(
    (one, other) => Number(isTolerated(one)) - Number(isTolerated(other)),
  );
  const [failed] = failures;
  // A link to a whole array opens its first failure.
  const isFailedArray = run.steps.some((step) => step.name === query.task && step.array && step.failed > 0);
  const [failedInArray] = useFailures(isFailedArray && !query.index, { task: query.task, page_size: 1 });
  const selected = select(run, query.task ? failedInArray : failed, query);
  // Hours may pass between a failure and its retry, which would make the bars too small to see.
  const from = run.retries && query.span !== "whole" ? run.retries.at_ms : run.created_ms;
  const timeline = html`<${Timeline} run=${run} from=${from} selected=${selected} failures=${failures}
    query=${query} />`;
  const tools = html`
    ${!isGraph && run.retries && html`<${SegmentedControl} name="span" value=${query.span} choices=${TIME_RANGES} />`}
    ${!isGraph && html`<${SegmentedControl} name="only" value=${query.only} choices=${FILTERS} />`}
    <${SegmentedControl} name="view" value=${query.view} choices=${{ "": "Timeline", graph: "Graph" }} />`;
  const graph = ({ spec }) =>
    spec && html`<${Graph} spec=${spec} steps=${run.steps} selected=${selected.task} query=${query} />`;
  return html`
    ${(failed || run.status === "failed") && html`<${Cause} run=${run} failures=${failures} />`}
    <${PendingApprovals} run=${run} />
    <${Waits} run=${run} />
    <${Warnings} run=${run} />
    <div class="run-tasks ${isGraph ? "with-graph" : ""}">
      <${Card} title="Tasks" tools=${tools}>
        ${isGraph ? html`<${Loaded} from=${withSpec}>${graph}<//>` : timeline}
      <//>
      <${Task} run=${run} selected=${selected} query=${query} />
    </div>
    <${ControlTasks} run=${run} />
    <${Why} run=${run} />`;
}
