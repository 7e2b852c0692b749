"""The table of architectures and their features, for the docs."""

from __future__ import annotations

from lmray.models.architectures import ARCHITECTURES, FUTURE_VLLM, Architecture, Feature, format_release

_HEADINGS: dict[Feature, str] = {
    "fused_kernels": "fused CPU kernels",
    "liger_kernels": "Liger kernels",
    "prefix_sharing": "prefix sharing",
    "context_parallel": "context parallelism",
    "recurrence": "packing in recurrent layers",
    "paged_engine": "paged KV cache (native engine)",
    "pruning": "structured pruning (verified)",
    "hetero_pruning": "`shape: hetero`",
    "gguf": "GGUF export",
    "smoothquant": "SmoothQuant in `w8a8`",
    "vllm_float16": "vLLM in float16",
}


def render_support_matrix() -> str:
    """The table in Markdown, architecture by feature."""
    rows = [["`model_type`", *_HEADINGS.values(), "vLLM"], ["---", *[":-:"] * (len(_HEADINGS) + 1)]]
    for label, row in [
        *((f"`{row.model_type}`", row) for row in ARCHITECTURES.values()),
        ("any other", Architecture("")),
    ]:
        cells = {feature: "yes" if getattr(row, feature) else "no" for feature in _HEADINGS}
        if row.embeds_images_only:
            cells |= dict.fromkeys(("fused_kernels", "prefix_sharing", "paged_engine"), "as its decoder")
        if row.vllm_since == FUTURE_VLLM:
            cells["vllm_float16"] = "no"
        rows.append([label, *cells.values(), _describe_vllm(row)])
    return "".join(f"| {' | '.join(cells)} |\n" for cells in rows)


def _describe_vllm(row: Architecture) -> str:
    if not row.model_type:
        return "not checked"
    if row.vllm_since == FUTURE_VLLM:
        return "no"
    if row.differs_on_vllm:
        return "differs; only with `engine: vllm`"
    if row.vllm_since is not None:
        return f"from {format_release(row.vllm_since)}"
    if row.vllm_head_dim_since is not None:
        return f"yes; with pruned heads from {format_release(row.vllm_head_dim_since)}"
    return "yes"
