# A Ray cluster on machines that you own, with a concoord ensemble on it.
#
#   ray up -y deploy/ray-cluster.yaml        from the root of this repository; deploy/README.md says what comes before
#
# Replace the addresses, the user and the key.

cluster_name: concoord

provider:
  type: local
  # Three of them hold the members of the ensemble. The fourth is the spare: when a machine is lost, its members move
  # there instead of waiting for it to come back.
  head_ip: 192.0.2.10
  worker_ips:
    - 192.0.2.11
    - 192.0.2.12
    - 192.0.2.13

auth:
  ssh_user: ubuntu
  ssh_private_key: ~/.ssh/id_ed25519

# Only who knows the cluster's secret may join or use it; without one, anyone who reaches its ports may run code on these
# machines. `ray up` makes the secret, ~/.ray/auth_token, and copies it to them.
auth_mode: token # The launcher knows this from Ray 2.61 on.

# The source that concoord_ray is installed from, and the script that starts the ensemble. Local paths are relative to
# where `ray up` runs.
file_mounts:
  ~/concoord_src/deploy: ./deploy
  ~/concoord_src/concoord_ray: ./concoord_ray
  ~/concoord_src/pyproject.toml: ./pyproject.toml
  ~/concoord_src/constraints.txt: ./constraints.txt
  ~/concoord_src/README.md: ./README.md
  ~/concoord_src/LICENSE: ./LICENSE
rsync_exclude:
  - "__pycache__"

# Run on every machine. All need the same version of Ray, also one that joins next year: constraints.txt has it.
# Ray's own commands (`ray down`, `ray submit`, ...) look for `ray` and `python` where ~/.bashrc says.
setup_commands:
  - test -x ~/concoord_env/bin/python || python3 -m venv ~/concoord_env
  - ~/concoord_env/bin/python -m pip install -c ~/concoord_src/constraints.txt 'ray[default]' ~/concoord_src
  - grep -qs concoord_env ~/.bashrc || echo 'export PATH=$HOME/concoord_env/bin:$PATH' >> ~/.bashrc
  - grep -qs deploy/settings.sh ~/.bashrc || echo 'source ~/concoord_src/deploy/settings.sh' >> ~/.bashrc

head_start_ray_commands:
  - ray stop
  # The files of the GCS have the ensemble's secret.
  - mkdir -p ~/ray_gcs && chmod 700 ~/ray_gcs
  # - RocksDB keeps what Ray's GCS knows of actors and placement groups; with the default, memory, a restart of the head
  #   ends the ensemble. The directory belongs on a disk that outlives the machine.
  # - Version 2 of the autoscaler, Ray's default, does not recognise the head of a cluster of type `local`. It starts two
  #   workers, and never another one.
  - >-
    ulimit -n 65536 || ulimit -n $(ulimit -Hn);
    RAY_gcs_storage=rocksdb RAY_gcs_storage_path=$HOME/ray_gcs
    RAY_gcs_rpc_server_reconnect_timeout_s=600 RAY_enable_autoscaler_v2=0
    ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml
  # In the background, because workers join only when these commands are over.
  - setsid nohup ~/concoord_src/deploy/start-ensemble.sh > ~/concoord_init.log 2>&1 < /dev/null &

worker_start_ray_commands:
  - ray stop
  # Ray's processes, and the members with them, end when they have not reached the GCS for this long; 60 s by default.
  - >-
    ulimit -n 65536 || ulimit -n $(ulimit -Hn);
    RAY_gcs_rpc_server_reconnect_timeout_s=600 ray start --address=$RAY_HEAD_IP:6379
