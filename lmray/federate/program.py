"""The federation program: in each round the sites train, and their updates are validated and aggregated.

It reaches sites only through the `Sites` protocol. The round records on disk (`lmray.federate.record`) are its only
state: killed at any moment, the same job resumes in the same round, and a site answers a repeated request with the same
result.

Run folder: `job.yaml`, `plan.json`, `inputs.json`, `data/` (the partitions), `rounds/`, `sites/`, and at the end
`adapter/`, `federate.png`, `report.html` and, last, `result.json`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Protocol

from lmray.common.redaction import redact_urls
from lmray.common.units import human_seconds
from lmray.components.aggregators.base import SiteUpdate
from lmray.components.schedules.base import compute_learning_rate
from lmray.context import Result
from lmray.errors import ConfigError, LmrayError
from lmray.federate.aggregation import SiteUpload, factors_from_arrays, make_aggregation_mode
from lmray.federate.inputs import check_same_inputs
from lmray.federate.jobs import check_federation, get_aggregator, list_federation_inputs
from lmray.federate.messages import MAX_SECURE_WEIGHT, EvalRequest, SecureMean, TrainRequest, TrainResult, join_digests
from lmray.federate.outcome import finalize_federation, make_eval_request
from lmray.federate.plan import (
    RoundTiming,
    SitePlan,
    allocate_ranks,
    choose_auto_ranks,
    format_plans,
    get_plans,
    plan_sites,
    rebalance_plans,
)
from lmray.federate.record import (
    ADAPTER_FOLDER,
    GLOBAL_ADAPTER_FILE,
    RoundRecord,
    SiteOutcome,
    SiteState,
    get_round_folder,
    get_upload_file,
    mean_loss,
    read_rounds,
    write_round,
)
from lmray.federate.setup import FederationSetup
from lmray.federate.validate import CheckedUpdate, check_update, reject_incompatible, reject_outsized
from lmray.federate.weights import (
    SiteWeight,
    cap_rows,
    list_fractions,
    weight_by_samples,
    weight_factors,
    weight_products,
)
from lmray.job import FederateJob, Site
from lmray.job.inputs import identify_inputs, write_inputs
from lmray.job.stored import write_stored_job
from lmray.job.version_recipe import write_recipe
from lmray.store.run_folder import RunFolder
from lmray.store.runs.owner import write_owner_if_new
from lmray.store.runs.storage import open_run_storage
from lmray.store.runs.written import reopen_run
from lmray.store.storage.files import read_json, write_atomic, write_json
from lmray.store.upgrade.formats import with_format

POLL_S = 0.2
"""Polling interval, which bounds the delay of a signal that was delivered to another thread."""
MIN_STRAGGLER_WAIT_S = 60.0
"""Minimum wait for stragglers, whose process may have to start first."""
MAX_EMPTY_ROUNDS = 3
"""A federation fails after this many consecutive rounds without an accepted update."""
RequestAndReply = tuple[TrainRequest, TrainResult | Exception]


class Sites(Protocol):
    """Transport to the sites. Called from several threads; each site handles one request at a time."""

    def train(self, site: Site, request: TrainRequest) -> TrainResult:
        """Trains one round at `site`. Raises the site's error, or an error if it is unreachable."""
        ...

    def evaluate(self, request: EvalRequest, busy: Collection[str]) -> Mapping[str, Mapping[str, float]]:
        """Held-out metrics of an adapter, including `rows`, by evaluating site: each site that is not `busy` on its own
        split, or any one site on the job's shared data."""
        ...

    def stop(self) -> None:
        """Asks all sites to save a checkpoint and stop."""
        ...


def read_finished_result(job: FederateJob, folder: Path) -> Result | None:
    """The result of the federation in `folder`, if it has finished with the number of rounds that `job` asks for.
    Raises ConfigError if `folder` holds a federation, finished or not, with other settings or inputs."""
    stored = check_federation(job, folder)
    if stored is None:
        return None
    check_same_inputs(job, folder)

    if not RunFolder(folder).is_finished or stored.rounds != job.rounds:
        return None
    fields = RunFolder(folder).read_result(hint="remove it; the same command writes it again")
    return Result(**{"details": {}, **fields, "status": "already-done"}).with_run_folder(folder)


def run_federation(job: FederateJob, sites: Sites, setup: FederationSetup) -> Result:
    """Runs or resumes `job` until it ends or is interrupted. The caller must hold the run folder's write lock.

    Raises LmrayError if no site responds for several rounds, or if no round improves on the base model.
    """
    started = time.monotonic()
    folder = open_run_storage(job).folder
    stored = check_federation(job, folder)
    if stored is not None:
        check_same_inputs(job, folder)
    reopen_run(folder)
    write_owner_if_new(folder)
    write_inputs(folder, identify_inputs(list_federation_inputs(job), job.storage))
    write_recipe(job, folder)
    write_stored_job(folder, job)
    coordinator = Coordinator(job, sites, setup, folder)
    write_json(folder / RunFolder.PLAN, with_format({"sites": [asdict(plan) for plan in coordinator.plans.values()]}))
    setup.log("\n".join(format_plans(coordinator.plans, setup.capacities)))
    for name in sorted({site.name for site in job.sites} - coordinator.plans.keys()):
        setup.log(f"site `{name}` has not connected; it joins if it is connected when the same command is run again")
    if coordinator.last.weighting == "samples":
        setup.log("this federation goes on weighting sites by their speed, as it began; `--restart` weights by rows")
    if stored is not None and stored.rounds != job.rounds:
        coordinator.restart_site_runs()
    is_complete = coordinator.run()
    return finalize_federation(job, folder, sites, setup, is_complete=is_complete, seconds=time.monotonic() - started)


def _load_or_make_plans(job: FederateJob, setup: FederationSetup, folder: Path) -> dict[str, SitePlan]:
    """Plans of all sites that ever connected. Stored ones are reused: sites started with them, and speeds vary."""
    path = folder / RunFolder.PLAN
    content = read_json(path, hint="remove it to replan the sites") if path.is_file() else {"sites": ()}
    stored = {entry["site"]: SitePlan(**entry) for entry in content["sites"]}
    if all(capacity.site.name in stored for capacity in setup.capacities):
        return stored
    return plan_sites(job, setup.capacities) | stored


class Coordinator:
    """Runs the rounds and records their results."""

    def __init__(self, job: FederateJob, sites: Sites, setup: FederationSetup, folder: Path):
        self.job = job
        self.sites = sites
        self.setup = setup
        self.folder = folder
        self.mode = make_aggregation_mode(job)
        done = read_rounds(folder)
        self.last = done[-1] if done else RoundRecord(0, False, None, 0, weighting="rows")
        plans = _load_or_make_plans(job, setup, folder)
        states = self.last.standing
        self.states = {name: states.get(name) or SiteState(plan=asdict(plan)) for name, plan in plans.items()}
        self.norms = [outcome.numbers["norm"] for outcome in self.last.sites.values() if outcome.state == "counted"]
        self.in_flight: dict[str, tuple[TrainRequest, Future[TrainResult]]] = {}
        self.num_empty_rounds = 0
        self.rows: dict[str, float] = {entry.site.name: max(1, entry.rows) for entry in setup.capacities}
        self.capped_sites: set[str] = set()
        reported = {entry.site.name: entry.site for entry in setup.capacities}  # the job only names remote sites
        self.sites_by_name = {site.name: reported.get(site.name, site) for site in job.sites if site.name in plans}

    @property
    def plans(self) -> dict[str, SitePlan]:
        return get_plans(self.states)

    @property
    def global_adapter(self) -> bytes:
        number = self.last.next_start
        return (get_round_folder(self.folder, number) / GLOBAL_ADAPTER_FILE).read_bytes() if number else b""

    def restart_site_runs(self) -> None:
        """Makes every site start a new training run, because the number of rounds has changed."""
        self.states = {name: replace(state, since=0) for name, state in self.states.items()}

    def run(self) -> bool:
        """Runs the remaining rounds. Returns False if interrupted, after the sites have saved checkpoints."""
        pool = ThreadPoolExecutor(len(self.job.sites) + 1, thread_name_prefix="lmray-site")
        try:
            if not self.last.losses:
                self.last = replace(self.last, losses=_select_losses(self._evaluate(pool, None)))
                self.setup.log(f"before the first round: held-out loss {self.last.best_loss:.4f}")
            for number in range(self.last.number + 1, self.job.rounds + 1):
                self._run_round(pool, number)
        except KeyboardInterrupt:
            self.setup.log("stopping: running sites are saved; interrupt again to end at once")
            self.sites.stop()
            wait([future for _, future in self.in_flight.values()])
            return False
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        return True

    def _run_round(self, pool: ThreadPoolExecutor, number: int) -> None:
        started = time.monotonic()
        global_adapter = self.global_adapter
        plans = self.plans

        def send_request(name: str) -> None:
            request = make_train_request(self.job, self.states[name], plans[name], number, global_adapter)
            check_initial_adapter(self.job, request, plans.values())
            self.in_flight[name] = request, pool.submit(self.sites.train, self.sites_by_name[name], request)

        for name in self.sites_by_name:
            if name not in self.in_flight:
                send_request(name)
        replies = self._collect_replies(started, send_request)
        outcomes, checked = self._validate_replies(number, replies)
        accepted = [entry for entry in checked if not entry.rejection]
        weights = self._weight_sites(replies, outcomes)
        updates = [self._make_update(entry, weights[entry.site]) for entry in accepted]
        if self.setup.aggregate_securely is not None and updates:
            updates = self._aggregate_securely(replies, outcomes, weights)
            weights = self._weight_sites(replies, outcomes)  # without the sites that dropped out
        for name, weight in weights.items():
            outcomes[name] = replace(outcomes[name], numbers={**outcomes[name].numbers, "weight": weight.share})

        record = self._apply_updates(pool, number, updates, weights)
        states = {
            name: get_next_state(entry, number, replies.get(name), outcomes[name])
            for name, entry in self.states.items()
        }
        if updates and record.next_start != number:
            # The sites' own adapters have diverged: new ones start from the global adapter. A straggler keeps its
            # state, because its update is the difference from its last upload.
            states |= {name: SiteState(plan=entry.plan) for name, entry in states.items() if name not in self.in_flight}
        record = replace(record, sites=outcomes, standing=states, seconds=round(time.monotonic() - started, 3))
        record = replace(record, standing=states | self._replan(record, accepted, weights))
        record = replace(record, weighting=self.last.weighting)
        write_round(self.folder, record)
        self.last = record
        self.states = dict(record.standing)
        self.norms = [entry.norm for entry in accepted] or self.norms
        self._log_round(record)

    def _replan(
        self, record: RoundRecord, accepted: Sequence[CheckedUpdate], weights: Mapping[str, SiteWeight]
    ) -> dict[str, SiteState]:
        """New states of the sites that are replanned: those whose round time was off, and, once layer importance is
        known, those whose ranks can be reallocated."""
        planning = self.job.plan
        plans = get_plans(record.standing)
        if planning is None:
            return {}
        counted = {name: entry.numbers for name, entry in record.sites.items() if entry.state == "counted"}
        timings = {
            name: RoundTiming(entry["round_seconds"] - entry["rest_seconds"], entry["rest_seconds"])
            for name, entry in counted.items()
        }
        changed = rebalance_plans(plans, timings, threshold=planning.replan_threshold, local_steps=self.job.local_steps)
        has_importance = bool(accepted) and self.mode.aggregator.averages == "products"
        if planning.ranks == "auto":
            # Only after an accepted round, so that the global adapter has every layer that its config names.
            if has_importance and record.counts:
                changed |= self._choose_auto_ranks(plans | changed, accepted, weights)
        elif planning.ranks and has_importance:
            layers = [entry.layers for entry in accepted]
            for name, plan in (plans | changed).items():
                if not plan.ranks:
                    changed[name] = replace(plan, ranks=allocate_ranks(layers, planning.ranks, plan.rank))

        # A straggler's reply continues its run with the old ranks, so it is replanned after that.
        changed = {name: plan for name, plan in changed.items() if name not in self.in_flight}
        for name, plan in changed.items():
            self.setup.log(f"site `{name}` is replanned: {plan.describe()}")
        return {name: replace(record.standing[name], since=0, plan=asdict(plan)) for name, plan in changed.items()}

    def _choose_auto_ranks(
        self, plans: Mapping[str, SitePlan], accepted: Sequence[CheckedUpdate], weights: Mapping[str, SiteWeight]
    ) -> dict[str, SitePlan]:
        """New plans of the sites without ranks by layer. A site has the same say in importance as in the round."""
        if all(plan.ranks for plan in plans.values()):
            return {}
        weighted = []
        for entry in accepted:
            weight = weights[entry.site]
            weighted.append(self.mode.extrapolate(entry.layers, weight.share * weight.scale))
        return choose_auto_ranks(self.job, plans, weighted)

    def _collect_replies(self, started: float, send_request: Callable[[str], None]) -> dict[str, RequestAndReply]:
        """The replies that arrive in time; stragglers stay in flight. A site that has lost its state is restarted."""
        patience = self.job.protect.patience
        total = len(self.in_flight)
        replies = {}
        deadline = math.inf
        while self.in_flight and (time.monotonic() < deadline or not replies):
            futures = {future: name for name, (_, future) in self.in_flight.items()}
            for future in wait(futures, timeout=POLL_S, return_when=FIRST_COMPLETED).done:
                name = futures[future]
                request, _ = self.in_flight.pop(name)
                error = future.exception()
                if error is not None and not isinstance(error, Exception):
                    raise error
                if error is None and not future.result().base:
                    self.setup.log(f"site `{name}` has lost its adapter and restarts with a new one")
                    self.states[name] = SiteState(plan=self.states[name].plan)
                    send_request(name)
                else:
                    replies[name] = request, error or future.result()
            if patience is not None and deadline == math.inf and 2 * len(replies) >= total:
                deadline = time.monotonic() + max(MIN_STRAGGLER_WAIT_S, patience * (time.monotonic() - started))
        return replies

    def _validate_replies(
        self, number: int, replies: Mapping[str, RequestAndReply]
    ) -> tuple[dict[str, SiteOutcome], list[CheckedUpdate]]:
        """Each site's outcome of the round, and the checked updates."""
        outcomes = {name: SiteOutcome("late", "straggler: has not responded yet") for name in self.in_flight}
        checked: list[CheckedUpdate] = []
        for name in [site for site in self.sites_by_name if site in replies]:  # a fixed order, whoever replied first
            request, result = replies[name]
            if isinstance(result, Exception):
                outcomes[name] = SiteOutcome("failed", redact_urls(str(result)))
                self.setup.log(f"round {number}: site `{name}` failed: {result}")
                continue
            shapes = self.setup.layers if self.setup.aggregate_securely is None else None
            if shapes is not None:
                write_atomic(get_upload_file(self.folder, number, name), result.adapter)
            upload = self._make_upload(name, request, result)
            update = check_update(self.mode, upload, result, base=self.setup.digest, shapes=shapes)
            checked.append(update)
            metrics = {} if update.rejection else self._compute_site_metrics(name, request, result, update)
            outcomes[name] = SiteOutcome("counted", numbers=metrics)
        outsized = reject_outsized(checked, self.norms, self.job.protect.max_norm_ratio)
        rejections = outsized | reject_incompatible(self.mode, self.global_adapter, checked)
        checked = [replace(update, rejection=update.rejection or rejections.get(update.site, "")) for update in checked]
        for update in checked:
            if update.rejection:
                outcomes[update.site] = replace(outcomes[update.site], state="refused", words=update.rejection)
                self.setup.log(f"round {number}: the update of site `{update.site}` is rejected: it {update.rejection}")
        return outcomes, checked

    def _make_upload(self, name: str, request: TrainRequest, result: TrainResult) -> SiteUpload:
        state = self.states[name]
        path = get_upload_file(self.folder, state.sent, name)
        previous = path.read_bytes() if request.own and state.sent and path.is_file() else b""
        adapter: Any = self.job.job.changed(dict(request.changes)).adapter
        return SiteUpload(name, result.adapter, adapter.config_json(), previous)

    def _compute_site_metrics(
        self, name: str, request: TrainRequest, result: TrainResult, update: CheckedUpdate
    ) -> dict[str, float]:
        site = self.sites_by_name[name]
        metrics = dict(result.numbers)
        up = len(result.adapter)
        down = len(request.together)
        work_s = metrics["seconds"] if site.gpus else metrics["cpu_seconds"] / site.cpus
        step_s = work_s * metrics["step_seconds"] / max(1e-9, metrics["seconds"])
        overhead_s = site.estimate_transfer_s(up + down)
        metrics |= {"norm": update.norm, "bytes_up": up, "bytes_down": down, "virtual_seconds": work_s + overhead_s}
        if request.begins:
            overhead_s += work_s - step_s
        elif (previous := self.last.sites.get(name)) is not None:  # a run's first round includes one-time setup
            overhead_s = max(overhead_s, previous.numbers.get("rest_seconds", 0.0))
        return metrics | {"round_seconds": step_s + overhead_s, "rest_seconds": overhead_s}

    def _weight_sites(
        self, replies: Mapping[str, RequestAndReply], outcomes: Mapping[str, SiteOutcome]
    ) -> dict[str, SiteWeight]:
        """The weight of each site whose update was accepted."""
        counted = {name: outcome.numbers for name, outcome in outcomes.items() if outcome.state == "counted"}
        if not counted:
            return {}
        # Differential privacy bounds a site's influence by clipping, which a weight would undo.
        if self.job.protect.privacy is not None or not self.mode.aggregator.is_weighted:
            return dict.fromkeys(counted, SiteWeight(1 / len(counted), 1.0))

        # The steps that a site was asked for: by reporting fewer, it could raise its weight.
        steps = {name: replies[name][0].ends - replies[name][0].begins for name in counted}
        if self.last.weighting == "samples":
            return weight_by_samples({name: numbers["samples"] for name, numbers in counted.items()}, steps)

        self.rows |= {name: numbers["rows"] for name, numbers in counted.items()}
        rows = self._cap_rows()
        if self.mode.aggregator.averages == "factors":
            return weight_factors(rows, steps)
        counted_or_late = {name: count for name, count in rows.items() if name in counted or name in self.in_flight}
        return weight_products(counted_or_late, steps)

    def _cap_rows(self) -> dict[str, float]:
        """The rows that count for each site. Logs once that a site has more."""
        rows = cap_rows(self.rows, self.job.protect.max_rows_ratio)
        for name, count in rows.items():
            if count < self.rows[name] and name not in self.capped_sites:
                self.capped_sites.add(name)
                found = f"site `{name}` reports {self.rows[name]:,.0f} rows and is weighted as {count:,.0f}"
                self.setup.log(f"{found}; if you trust it, set `protect.max_rows_ratio=null`")
        return rows

    def _make_update(self, checked: CheckedUpdate, weight: SiteWeight) -> SiteUpdate:
        return SiteUpdate(checked.site, weight.weight, self.mode.extrapolate(checked.layers, weight.scale))

    def _aggregate_securely(
        self,
        replies: Mapping[str, RequestAndReply],
        outcomes: dict[str, SiteOutcome],
        weights: Mapping[str, SiteWeight],
    ) -> list[SiteUpdate]:
        """The secure mean of the accepted updates, as one update. Marks dropouts as failed in `outcomes`."""
        assert self.setup.aggregate_securely is not None
        requests = {name: replies[name][0] for name, outcome in outcomes.items() if outcome.state == "counted"}
        largest = max(site.weight for site in weights.values())
        integers = {name: math.ceil(site.weight / largest * MAX_SECURE_WEIGHT) for name, site in weights.items()}
        try:
            mean = self.setup.aggregate_securely(requests, integers)
        except LmrayError as error:
            self.setup.log(f"no update is accepted: {error}")
            mean = SecureMean((), ())
        for name in requests.keys() - set(mean.sites):
            outcomes[name] = replace(outcomes[name], state="failed", words="dropped out during secure aggregation")
        return [SiteUpdate("all", 1.0, factors_from_arrays(mean.tensors, self.setup.layers))] if mean.sites else []

    def _apply_updates(
        self, pool: ThreadPoolExecutor, number: int, updates: list[SiteUpdate], weights: Mapping[str, SiteWeight]
    ) -> RoundRecord:
        """Aggregates `updates` from the sites of `weights` and evaluates the result. The round is accepted if the
        held-out loss is no worse than the best; if it is only slightly worse, the next round still starts from it."""
        num_sites = len(weights)
        previous = self.last
        protect = self.job.protect
        global_adapter = self.global_adapter
        rejected = RoundRecord(number, False, None, previous.good, previous.ahead, previous.losses)
        self.num_empty_rounds = 0 if updates else self.num_empty_rounds + 1
        if self.num_empty_rounds == MAX_EMPTY_ROUNDS:
            problem = f"no update was accepted in {MAX_EMPTY_ROUNDS} consecutive rounds"
            raise LmrayError(f"federation `{self.job.name}`", problem, hint=f"see {self.folder}/rounds")
        if num_sites < protect.min_sites:
            return replace(rejected, words=f"{num_sites} site(s) contributed, {protect.min_sites} are required")
        may_halve = self.mode.aggregator.averages == "products" and protect.tolerance is not None
        loss = math.nan
        folder = get_round_folder(self.folder, number)
        shares = list_fractions(weights.values()) if may_halve else (1.0,)
        for share in shares:
            merged = self.mode.aggregate(global_adapter, updates, fraction=share)
            self.mode.write(folder / ADAPTER_FOLDER, merged, self.setup.config)
            evaluated = self._evaluate(pool, folder / ADAPTER_FOLDER)
            losses = _select_losses(evaluated)
            common = losses.keys() & previous.losses.keys()
            loss, bound = (mean_loss(by_site, common or by_site) or 0.0 for by_site in (losses, previous.losses))
            if not common or protect.tolerance is None or loss <= bound + protect.tolerance:
                write_atomic(folder / GLOBAL_ADAPTER_FILE, merged)
                note = "" if share == 1.0 else f"applied {share:.0%} of the update: the full update was worse"
                best_losses = {**previous.losses, **losses}
                accepted = RoundRecord(number, True, mean_loss(losses, losses), number, 0, best_losses, note)
                if losses.keys() != best_losses.keys():  # a busy site's loss is still that of an earlier round
                    return accepted
                return replace(accepted, loss_digest=join_digests(evaluated, "eval.loss"))
            if loss <= bound * (1 + protect.max_loss_increase):
                write_atomic(folder / GLOBAL_ADAPTER_FILE, merged)
                return replace(rejected, loss=loss, ahead=number, words="slightly worse: the next round starts from it")
        return replace(rejected, loss=loss, ahead=0, words="the held-out loss is worse than before")

    def _evaluate(self, pool: ThreadPoolExecutor, adapter: Path | None) -> Mapping[str, Mapping[str, float]]:
        """Held-out metrics by evaluating site, of `adapter` or else of the base model."""
        future = pool.submit(self.sites.evaluate, make_eval_request(adapter, self.plans), tuple(self.in_flight))
        while wait([future], timeout=POLL_S).not_done:
            pass
        return future.result()

    def _log_round(self, record: RoundRecord) -> None:
        counted = sum(outcome.state == "counted" for outcome in record.sites.values())
        loss = "" if record.loss is None else f"held-out loss {record.loss:.4f}, "
        notes = f"; {record.words}" if record.words else ""
        if not record.counts:
            notes += f"; round {record.good} stays the best" if record.good else "; the model is unchanged"
        summary = f"{loss}{counted} of {len(record.sites)} sites, {human_seconds(record.seconds)}"
        self.setup.log(f"round {record.number} of {self.job.rounds}: {summary}{notes}")


def make_train_request(
    job: FederateJob, state: SiteState, plan: SitePlan, number: int, global_adapter: bytes
) -> TrainRequest:
    """The site's request for round `number`: the next steps of its run, or the first steps of a new run."""
    if state.since:
        ends = state.step + plan.steps
        return TrainRequest(number, state.since, state.step, ends, state.changes, global_adapter, state.own)
    changes = {**plan.to_overrides(), **_get_schedule_overrides(job, plan, number)}
    same = _get_adapter_overrides(changes) == _get_adapter_overrides(state.changes)
    return TrainRequest(number, number, 0, plan.steps, changes, global_adapter, state.own if same else "")


def check_initial_adapter(job: FederateJob, request: TrainRequest, plans: Collection[SitePlan]) -> None:
    """Raises ConfigError if `request` would scale or repeat `adapter.init_from`. An aggregator of products takes it for
    a part of a site's first update, which is right only if that is counted once, as it is."""
    rule = get_aggregator(job)
    if rule.averages != "products" or getattr(job.job.adapter, "init_from", None) is None or request.own:
        return

    hint = "set `aggregator=fedavg` and `plan.ranks=[]`, with `--restart` if the federation has begun"
    if request.together:
        problem = f"a site starts a new adapter in round {request.round}, and `{rule.name}` would add it once more"
        raise ConfigError("job.adapter.init_from", problem, hint=hint)
    if len({plan.steps for plan in plans}) > 1:
        problem = f"the sites take different numbers of steps, by which `{rule.name}` would scale it"
        raise ConfigError("job.adapter.init_from", problem, hint=hint)


def _get_schedule_overrides(job: FederateJob, plan: SitePlan, number: int) -> dict[str, Any]:
    """Overrides for a run that starts in round `number`: it continues the learning-rate schedule of a run that started
    in round 1. It shuffles the data differently from earlier runs, and from the other sites."""
    args = job.job.train
    done = (number - 1) * job.local_steps
    peak = args.learning_rate * plan.rate
    seed = (args.seed + number - 1 + plan.seed_offset) % 2**32
    if number == 1:
        overrides = {"train.max_steps": job.rounds * plan.steps, "train.learning_rate": peak}
        return overrides | {"train.seed": seed} if plan.seed_offset else overrides
    warmup_ratio = args.get_warmup_ratio(job.steps)
    rate = compute_learning_rate(
        args.lr_scheduler_type, done + 1, steps=job.steps, peak=peak, warmup_ratio=warmup_ratio
    )
    overrides = {"train.max_steps": (job.rounds - number + 1) * plan.steps, "train.learning_rate": rate}
    no_warmup = {"train.warmup_ratio": 0.0} if args.warmup_steps is None else {"train.warmup_steps": 0}
    return overrides | no_warmup | {"train.seed": seed}


def _get_adapter_overrides(changes: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in changes.items() if key.startswith("adapter.")}


def get_next_state(state: SiteState, number: int, reply: RequestAndReply | None, outcome: SiteOutcome) -> SiteState:
    if reply is None:  # a straggler
        return state
    request, result = reply
    if isinstance(result, Exception) and not (isinstance(result, LmrayError) and result.final):
        changes = dict(request.changes)  # the request is repeated; part of it may be done
        return replace(state, since=request.since, step=request.begins, own=request.own, changes=changes)
    if outcome.state != "counted":
        return SiteState(plan=state.plan)
    own = f"from-{request.since:04d}/left/{request.ends:08d}"
    return replace(state, since=request.since, step=request.ends, own=own, sent=number, changes=dict(request.changes))


def _select_losses(by_site: Mapping[str, Mapping[str, float]]) -> dict[str, tuple[float, float]]:
    """Each site's held-out loss and number of examples."""
    return {name: (metrics["eval.loss"], metrics["rows"]) for name, metrics in by_site.items()}
