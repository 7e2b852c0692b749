# The image of every pod: docker build -f cluster/Dockerfile -t REGISTRY/lmray:0.6.0.dev0-cpu .
#
# Build arguments (docs/kubernetes.md, "The image"):
#   DEVICE               cpu; cuda (CUDA 13, NVIDIA driver 580 or later); cuda12 (CUDA 12.6, driver 525 or later)
#   PIP_EXTRA_INDEX_URL  one of PyTorch's indexes, which pytorch.org names under "Get Started". cuda12 needs the one
#                        for CUDA 12.6; the one for CPUs makes a CPU image 5 GB smaller.
#   EXTRAS               lmray's extras, in place of the device's default, like guided,gpu,quant,deepspeed,trackers
#   VLLM                 what to install into /opt/vllm for `engine: vllm`: a requirement or a wheel's URL; empty for
#                        nothing. Default: with DEVICE=cuda, for which PyPI's wheel is built, the release named below,
#                        with the packages of cluster/vllm-constraints.txt.
FROM python:3.14-slim-bookworm

# KubeRay probes with wget, the preStop hook needs pgrep, Triton and torch.compile need compilers, NCCL loads
# libibverbs for RDMA, and DeepSpeed builds its NVMe offload against libaio.
RUN apt-get update \
 && apt-get install --yes --no-install-recommends g++ gcc ibverbs-providers libaio-dev libc6-dev libibverbs1 procps wget \
 && rm -rf /var/lib/apt/lists/* \
 && useradd --uid 1000 --create-home lmray

ARG DEVICE=cpu
ARG PIP_EXTRA_INDEX_URL

# vLLM pins its own torch and transformers, so it gets its own environment. lmray finds the command on the PATH.
# Without nvcc, FlashInfer runs only on precompiled kernels. These are the commands behind `vllm download-kernels`,
# which itself may look for a GPU. Before CUDA 12.9, only the cubins are published.
# DeepGEMM needs nvcc too, so block-wise FP8 runs on other kernels: lmray sets VLLM_USE_DEEP_GEMM=0 where nvcc is missing.
COPY cluster/vllm-constraints.txt /opt/lmray/cluster/
ARG VLLM=auto
RUN case "$VLLM:$DEVICE" in \
      auto:cuda) VLLM="vllm==0.32.0 --constraint /opt/lmray/cluster/vllm-constraints.txt" ;; \
      auto:* | :*) exit 0 ;; \
    esac; \
    case "$DEVICE" in cuda) kernels=download-kernels ;; cuda12) kernels=install-cubin-wheel ;; *) kernels= ;; esac; \
    python -m venv /opt/vllm \
 && /opt/vllm/bin/pip install --no-cache-dir $VLLM \
 && if [ -n "$kernels" ]; then PIP_NO_CACHE_DIR=1 /opt/vllm/bin/python -m flashinfer $kernels; fi \
 && ln -s /opt/vllm/bin/vllm /usr/local/bin/vllm

WORKDIR /opt/lmray
COPY constraints.txt pyproject.toml README.md LICENSE ./
COPY lmray/__init__.py lmray/__init__.py

# The packages come before the code, so that a change of code sends no packages again.
ARG EXTRAS
RUN case "$DEVICE" in \
      cpu) extras=guided,tracing ;; \
      cuda | cuda12) extras=guided,gpu,quant,deepspeed,tracing ;; \
      *) echo "DEVICE is '$DEVICE'; allowed: cpu, cuda, cuda12" >&2; exit 1 ;; \
    esac \
 && pip install --no-cache-dir --constraint constraints.txt --editable ".[${EXTRAS:-$extras}]"

# With the wrong index, pip installs another build of torch without a word.
RUN case "$DEVICE" in cuda) wanted=13 ;; cuda12) wanted=12 ;; *) exit 0 ;; esac; \
    for python in python $(command -v /opt/vllm/bin/python); do \
      found=$($python -c 'import torch; print(torch.version.cuda)'); \
      [ "${found%%.*}" = "$wanted" ] && continue; \
      echo "$python has torch for CUDA $found; allowed with DEVICE=$DEVICE: $wanted.x" >&2; \
      echo "hint: set PIP_EXTRA_INDEX_URL to PyTorch's index for that CUDA version" >&2; \
      exit 1; \
    done

COPY lmray lmray
COPY jobs jobs
COPY configs configs
COPY benchmarks/endpoint.py benchmarks/machine.py benchmarks/
COPY benchmarks/gateway benchmarks/gateway

# GKE mounts the node's driver at /usr/local/nvidia; NVIDIA's container toolkit goes by the capabilities.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64:/usr/local/nvidia/lib \
    PATH=$PATH:/usr/local/nvidia/bin \
    NVIDIA_DRIVER_CAPABILITIES=compute,utility
ENV PYTHONUNBUFFERED=1 RAY_USAGE_STATS_ENABLED=0

# Without this file, a Ray head asks the clouds' metadata addresses where it runs, even with usage statistics off.
RUN echo '{}' > ~lmray/ray_bootstrap_config.yaml
USER 1000
