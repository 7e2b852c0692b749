# An embedder, a reranker and a language model behind one address. The reranker scales to zero when idle.
kind: serve
name: search
engine: {name: pooling}
resources: {cpus_per_worker: 1}
models:
  - name: embedder
    model: {source: sentence-transformers/all-MiniLM-L6-v2}
  - name: reranker
    model: {source: cross-encoder/ms-marco-MiniLM-L6-v2}
    autoscaling: {min_replicas: 0, max_replicas: 1}
  - name: chat
    model: {source: HuggingFaceTB/SmolLM2-135M-Instruct}
    engine: {name: native, max_length: 2048}
http: {host: 127.0.0.1, port: 8000}
