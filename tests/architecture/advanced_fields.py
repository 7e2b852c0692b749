"""The job fields that few users need, which the reference sets apart. They work like any other."""

from __future__ import annotations

_SOURCE = "encoding sheet header_row quoting image_folder"
_SAMPLING = "min_p repetition_penalty frequency_penalty presence_penalty"
_PRUNING = "multiple_of shape keep_heads calibration_rows reconstruct recovery distill"
_JUDGE = "quantization show_reference explain max_tokens max_unparsed"

_FIELDS = {
    "kind: federate": "send_dtype",
    "kind: serve": "adapter_cache",
    "AdapterCache section": "missing_s",
    "Canary section": "sticky min_requests",
    "ChatServer section": "timeout_s extra_body headers_file ca_bundle",
    "DataSource section": f"{_SOURCE} image_files",
    "DataSpec section": "mask_after_eos score_seen_rows train_fraction seed",
    "EndpointMonitor section": "window baseline false_alarms perplexity refusals",
    "Gateways section": "target_ongoing_requests cpus_per_replica label_selector",
    "Http section": "stream_interval_s allowed_image_hosts",
    "HttpLimits section": "max_parts body_timeout_s send_timeout_s max_image_pixels image_timeout_s",
    "ModelSpec section": "kernels attn_implementation vocabulary split_special_tokens",
    "Output section": "merge_base calibration_rows registry",
    "Planning section": "replan_threshold scale_learning_rate",
    "PromptSource section": _SOURCE,
    "Protection section": "max_norm_ratio max_rows_ratio max_loss_increase patience",
    "Replay section": f"weight assistant_only_loss {_SOURCE} image_files",
    "Resources section": "memory_per_worker_gib async_checkpoints step_timeout_s",
    "RopeScaling section": "attention_factor beta_fast beta_slow low_freq_factor high_freq_factor",
    "SamplingArgs section": _SAMPLING,
    "SearchConfig section": "args plateau keep_weights",
    "ServedModel section": "adapter_cache",
    "TeacherSampling section": _SAMPLING,
    "Token section": "lstrip rstrip normalized single_word",
    "TrainArgs section": "activation_offloading neftune_noise_alpha torch_compile tf32 profile prefix_sharing "
    "save_interval_s early_stopping_threshold divergence_factor router_aux_loss_coef",
    "Workers section": "resize_interval_s",
    "methods: atp": f"{_PRUNING} search_loss search_fraction freeze_after schedule gate "
    "generator_learning_rate proximal",
    "methods: grpo": "num_iterations epsilon epsilon_high scale_rewards max_staleness",
    "methods: prune": _PRUNING,
    "methods: raft": "num_iterations",
    "adapters: adalora": "deltaT beta1 beta2 orth_reg_weight",
    "adapters: lora": "target_parameters layers_to_transform rank_pattern alpha_pattern bias freeze_a",
    "sharding: deepspeed": "nvme_path config",
    "sharding: fsdp2": "reshard_after_forward",
    "aggregators: stack": "energy",
    "rewards: endpoint": "timeout_s batch_size",
    "rewards: exact_match": "decimal_separator",
    "rewards: json_match": "name_share",
    "rewards: judge": _JUDGE,
    "rewards: python": "conversational",
    "recipes: document_qa": "structured_output",
    "recipes: self_instruct": "structured_output",
    "tasks: bleu": "effective_order",
    "tasks: exact_match": "decimal_separator",
    "tasks: f1": "decimal_separator",
    "tasks: judge": _JUDGE,
    "engines: llama_cpp": "start_timeout_s read_timeout_s",
    "engines: native": "max_prefill_tokens torch_compile",
    "engines: openai": "connect_timeout_s read_timeout_s",
    "engines: vllm": "start_timeout_s read_timeout_s",
    "mappings: alpaca": "separator",
    "mappings: sharegpt": "role_tag content_tag user_tag assistant_tag observation_tag function_tag system_tag",
    "filters: pii": "regions",
    "filters: regex": "max_match_length",
}
ADVANCED_FIELDS = {heading: frozenset(names.split()) for heading, names in _FIELDS.items()}
"""By the heading of their table in `docs/reference.md`."""
