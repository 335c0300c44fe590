"""The words that users bring to `lowsuper help` from other supervisors and from everyday speech.

Unlike `config.advice.hints`, which proposes replacements in a file, these tables only say what to
read. They need not repeat its names, nor those that differ from lowsuper's only in their spelling,
such as ProtectSystem. The sources are systemd, supervisord, Compose and pm2.
"""

from __future__ import annotations

SETTINGS = {
    # What runs, and when
    "command": "script args node_args interpreter interpreter_args argv arguments executable "
    "binary cmdline shell venv virtualenv",
    "type": "oneshot one-off once RemainAfterExit ExecStartPost post_start migration task",
    "pidfile": "forking Type=forking GuessMainPID pid",
    "groups": "group programs Target PartOf",
    "start": "autostart profiles WantedBy RequiredBy manual disabled",
    "replicas": "numprocs numprocs_start process_name process_num instances instance_var scale "
    "exec_mode cluster cluster_mode increment_var workers processes template concurrency copies "
    "duplicate multiple parallel fork threads",
    "requires": "depends dependencies BindsTo Requisite PartOf RequiresMountsFor condition "
    "service_healthy service_completed_successfully links require needs prerequisite",
    "after": "priority Before order service_started sequence",
    "wants": "depends dependencies Upholds",
    "ready": "wait wait_ready readiness notify sd_notify Type=notify started",
    "start_timeout": "listen_timeout TimeoutSec timeout start_period RuntimeMaxSec harakiri",
    "at": "cron crontab cron_restart OnCalendar timer nightly daily hourly weekly calendar",
    "every": "OnUnitActiveSec OnUnitInactiveSec OnBootSec OnActiveSec OnStartupSec timer periodic",
    "jitter": "RandomizedDelaySec FixedRandomDelay",
    "timezone": "TZ",
    "listen": "socket ListenStream ListenDatagram ListenSequentialPacket Sockets fcgi-program "
    "bind Accept Backlog",
    "idle_stop": "idle StopWhenUnneeded",
    "chmod-socket": "SocketMode socket_mode",
    "overlap": "zero-downtime blue-green update_config downtime rolling",
    "auto_revert": "rollback rollback_config",
    "legion": "failover cluster high-availability",
    # Commands around a run
    "pre_start": "ExecCondition ConditionPathExists AssertPathExists RuntimeDirectory "
    "StateDirectory LogsDirectory CacheDirectory ConfigurationDirectory mkdir before_start setup "
    "prepare hook",
    "stop_command": "pre_stop",
    "post_stop": "cleanup teardown finish hook",
    "on_failure": "eventlistener crashmail notification webhook crash alarm slack pagerduty",
    # Stopping and restarting
    "stopsignal": "signal SIGTERM SIGINT FinalKillSignal shutdown_with_message terminate",
    "stop_timeout": "kill_timeout TimeoutSec timeout SendSIGKILL SIGKILL grace",
    "stop_group": "KillMode killasgroup treekill",
    "keep_children": "KillMode",
    "reload_command": "SIGHUP reload",
    "restart": "autorestart restart_policy unless-stopped always keepalive crash recover",
    "backoff": "restart_delay exp_backoff_restart_delay RestartSteps RestartMaxDelaySec delay "
    "throttle sleep cooldown",
    "max_restarts": "StartLimitInterval StartLimitIntervalSec max_attempts retries retry "
    "flapping crash-loop attempts",
    "on_give_up": "StartLimitAction FailureAction FATAL",
    "control": "SuccessAction exit-code-from abort-on-container-exit",
    "success_codes": "SuccessExitStatus",
    "no_restart_codes": "RestartPreventExitStatus stop_exit_codes RestartForceExitStatus "
    "unexpected",
    "watch": "autoreload hot-reload develop watch_options PathChanged PathModified",
    "watch_ignore": "ignore_watch",
    "touch-settle": "watch_delay debounce",
    # Health
    "health": "check healthcheck healthcheck.test liveness httpok max_memory_restart memmon test "
    "ping http curl monitor unhealthy",
    "health_every": "healthcheck.interval interval",
    "health_fails": "healthcheck.retries retries",
    "health_grace": "healthcheck.start_period start_period",
    "probe_timeout": "healthcheck.timeout",
    "ready_every": "start_interval",
    "watchdog": "heartbeat hang",
    # The environment
    "chdir": "directory dir folder cd pwd path home",
    "env": "env_production env_development variable PassEnvironment envvar environ export setenv "
    "path home pythonpath NODE_ENV",
    "clean_env": "UnsetEnvironment PassEnvironment filter_env",
    "credential": "secrets SetCredential LoadCredentialEncrypted",
    "uid": "DynamicUser username run_as runas setuid sudo permissions owner account nobody "
    "unprivileged su runuser",
    "gid": "groups SupplementaryGroups group_add",
    "umask": "permissions",
    "stdin": "StandardInput stdin_open",
    # Limits
    "rlimit_nofile": "ulimit ulimits nofile minfds open_files limits",
    "rlimit_nproc": "ulimit ulimits nproc minprocs",
    "rlimit_core": "coredump",
    "rlimit_cpu": "LimitCPU",
    "rlimit_data": "LimitDATA",
    "rlimit_fsize": "LimitFSIZE",
    "rlimit_memlock": "LimitMEMLOCK",
    "rlimit_msgqueue": "LimitMSGQUEUE",
    "rlimit_nice": "LimitNICE",
    "rlimit_rtprio": "LimitRTPRIO",
    "rlimit_rttime": "LimitRTTIME",
    "rlimit_sigpending": "LimitSIGPENDING",
    "rlimit_stack": "LimitSTACK",
    "cgroup_memory_max": "MemoryLimit max_memory_restart memmon resources cgroup leak",
    "cgroup_memory_low": "MemoryLow mem_reservation reservations",
    "cgroup_memory_min": "MemoryMin",
    "cgroup_memory_swap_max": "MemorySwapMax memswap_limit",
    "cgroup_memory_oom_group": "OOMPolicy",
    "oom_score": "oom_kill_disable",
    "cgroup_pids_max": "pids_limit",
    "cgroup_cpu_max": "cpu cpus cpu_period cpu_count cpu_percent resources cgroup "
    "CPUQuotaPeriodSec",
    "cgroup_cpu_weight": "CPUShares weight",
    "cgroup_cpu_idle": "CPUSchedulingPolicy",
    "cgroup_cpuset_cpus": "cpuset AllowedCPUs CPUAffinity taskset",
    "cgroup_cpuset_mems": "AllowedMemoryNodes",
    "cgroup_io_weight": "IOWeight BlockIOWeight IOSchedulingClass IOSchedulingPriority ionice",
    "cgroup_io_max": "IOReadBandwidthMax IOWriteBandwidthMax IOReadIOPSMax IOWriteIOPSMax "
    "blkio_config",
    "nice": "priority",
    # Isolation and containers
    "caps": "CapabilityBoundingSet capabilities cap cap_add cap_drop privileged",
    "seccomp": "SystemCallFilter SystemCallArchitectures RestrictAddressFamilies "
    "RestrictNamespaces RestrictRealtime MemoryDenyWriteExecute security_opt syscall "
    "LockPersonality",
    "no_new_privs": "RestrictSUIDSGID security_opt",
    "protect_system": "read_only sandbox hardening",
    "private_tmp": "tmpfs TemporaryFileSystem",
    "private_devices": "DevicePolicy DeviceAllow",
    "mounts": "mount volume volumes volumes_from configs devices BindPaths BindReadOnlyPaths "
    "ReadOnlyPaths ReadWritePaths ReadOnlyDirectories ReadWriteDirectories InaccessiblePaths "
    "shm_size bind storage",
    "root": "chroot",
    "namespace": "jail",
    "image": "build RootImage container docker podman",
    "namespaces": "PrivateNetwork PrivateIPC PrivateMounts ProtectHostname ipc",
    "ns_pid": "PrivatePIDs",
    "ns_init": "init tini dumb-init zombie reaper",
    "netns": "NetworkNamespacePath JoinsNamespaceOf",
    "network": "networks network_mode link links aliases",
    "publish": "port ports expose forward",
    "namespace-publish": "port ports",
    "hosts": "extra_hosts dns",
    "hostname": "domainname",
    "name": "container_name",
    # Logs
    "log": "logs out_file log_file output stdout logging stdout_syslog SyslogIdentifier "
    "SyslogFacility journald redirect_stderr merge_logs combine_logs childlogdir loglevel "
    "log_driver",
    "log_stderr": "error_file err_file stderr stderr_syslog",
    "log_maxsize": "logrotate pm2-logrotate max_size stderr_logfile_maxbytes truncate",
    "log_backups": "max_file retain stderr_logfile_backups retention compress",
    "log_timestamps": "time timestamp log_date_format",
    "log-format": "log_type json logformat",
    "log-maxsize": "logfile_maxbytes",
    "log-backups": "logfile_backups",
    # The master
    "daemonize2": "nodaemon background foreground detach",  # daemonize is also a daemon key
    "instance": "identifier project_name",
    "control-socket": "unix_http_server inet_http_server serverurl rpcinterface",
    "include": "extends drop-in conf.d",
    "metrics": "prometheus metric",
}
"""The words for each setting. A word with several meanings occurs several times."""

COMMANDS = {
    "run": "up",
    "restart": "rolling",
    "shutdown": "down kill exit quit",
    "status": "ps ls top monit describe show info inspect",
    "logs": "journalctl tail maintail",
    "apply": "daemon-reload update save delete remove deploy",
    "diff": "reread dry-run",
    "check": "validate verify configtest lint",
    "attach": "fg",
    "signal": "kill sendSignal",
    "reset-failed": "reset",
    "image": "pull pull_policy",
    "convert": "systemd unit compose docker-compose Procfile",
}
"""The words for each subcommand."""

GUIDES = {
    ("server", "To start daemons when the host boots"): "boot reboot enable startup resurrect "
    "WantedBy",
    ("containers", "To run lowsuper in a container"): "docker Dockerfile entrypoint k8s",
    ("node-php", "For the settings of pm2"): "ecosystem apps cron_restart max_memory_restart",
}
"""The words for each guide, which is given with the beginning of a sentence."""

_POSTGRES = """\
For a server that outlives the master, run: lowsuper example postgresql
For a development database, run: lowsuper help workstation
For a database in tests, run: lowsuper help pytest
"""
ANSWERS = {
    "rollback": """\
To return to an earlier release, run: lowsuper apply --release DIRECTORY
Without a release link, restore the earlier file, and run: lowsuper apply
For the guide, run: lowsuper help deploying
""",
    "postgres": _POSTGRES,
    "postgresql": _POSTGRES,
    "celery": """\
For a worker, run: lowsuper example celery
For a worker with Flower, run: lowsuper example celery-flower
To deploy a worker with its application, run: lowsuper help deploying
""",
    "django": """\
For gunicorn behind nginx, run: lowsuper example gunicorn
To deploy with migrations, run: lowsuper help deploying
For development, run: lowsuper help workstation
The guide below is about tests.
""",
}
"""The topics whose answer is in several places, or is no setting."""


def find_names(word: str) -> list[str]:
    """Return the settings, and the subcommands as "lowsuper NAME", that a word may mean."""
    settings = [name for name, words in SETTINGS.items() if _is_listed(word, words)]
    commands = [name for name, words in COMMANDS.items() if _is_listed(word, words)]
    return [*settings, *(f"lowsuper {name}" for name in commands)]


def find_guides(word: str) -> list[tuple[str, str]]:
    """Return the keys of `GUIDES` for a word."""
    return [guide for guide, words in GUIDES.items() if _is_listed(word, words)]


def fold(name: str) -> str:
    """Return a name without its case and punctuation, in which the supervisors differ."""
    return "".join(filter(str.isalnum, name.lower()))


def _is_listed(word: str, words: str) -> bool:
    return fold(word) in map(fold, words.split())
