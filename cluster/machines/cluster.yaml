# A Ray cluster on machines that you reach by ssh:  ray up cluster/machines/cluster.yaml
# They need Python 3.14 with venv, rsync, and a folder that all of them see (NFS). Run it where this repository is.
cluster_name: lmray
provider:
  type: local
  head_ip: 192.0.2.10        # as the other machines reach it
  worker_ips: [192.0.2.11, 192.0.2.12]
auth:
  ssh_user: lmray
  ssh_private_key: ~/.ssh/id_ed25519  # goes to the head, which starts the others with it: make one for this cluster

# `ray get-auth-token --generate` makes the token here, which every machine gets.
file_mounts:
  ~/lmray: .
  ~/.ray/auth_token: ~/.ray/auth_token
  # Optional lines of NAME=VALUE that Ray starts with: HF_TOKEN for gated models, a bucket's credentials.
  # ~/.lmray/credentials.env: ~/.lmray/credentials.env
# Secrets in the checkout stay here. The patterns apply to all of `file_mounts`, so none may match auth_token.
rsync_exclude: [.git, .venv, "**/__pycache__", "*.key", "*.token", "*.pem", keys.yaml, .env]

# `ray up`, `exec` and `down` find `ray` by the PATH of ~/.bashrc.
setup_commands:
  - test -d ~/venv || python3.14 -m venv ~/venv
  # The extras of the CUDA image, on every machine: the head checks a job for the packages that its workers need.
  - >-
    ~/venv/bin/pip install --quiet --constraint ~/lmray/constraints.txt
    "$HOME/lmray[guided,gpu,quant,deepspeed,tracing]"
  # vLLM pins its own torch, so it gets its own environment. Remove this step if no machine has a GPU.
  - >-
    python3.14 -m venv ~/vllm
    && ~/vllm/bin/pip install --quiet --constraint ~/lmray/cluster/vllm-constraints.txt vllm==0.32.0
    && ~/vllm/bin/python -m flashinfer download-kernels && ln -sf ~/vllm/bin/vllm ~/venv/bin/vllm
  - grep -qs venv/bin ~/.bashrc || echo 'export PATH=~/venv/bin:$PATH' >> ~/.bashrc

# The store is /srv/lmray. Jobs of the cluster inherit these variables. The second version of Ray's autoscaler starts no
# machines by ssh, so the head takes the first.
head_start_ray_commands:
  - ray stop
  - >-
    if [ -e ~/.lmray/credentials.env ]; then set -a; . ~/.lmray/credentials.env; set +a; fi;
    ulimit -n $(ulimit -Hn); RAY_AUTH_MODE=token LMRAY_STORE=/srv/lmray RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO=1
    RAY_SERVE_ENABLE_HA_PROXY=1 RAY_enable_autoscaler_v2=0
    ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml --disable-usage-stats
worker_start_ray_commands:
  - ray stop
  - >-
    if [ -e ~/.lmray/credentials.env ]; then set -a; . ~/.lmray/credentials.env; set +a; fi;
    ulimit -n $(ulimit -Hn); RAY_AUTH_MODE=token LMRAY_STORE=/srv/lmray RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO=1
    RAY_SERVE_ENABLE_HA_PROXY=1
    ray start --address=$RAY_HEAD_IP:6379 --disable-usage-stats
