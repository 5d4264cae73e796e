"""Error codes whose fix no advice scenario applies: tested elsewhere, or not testable.

The list of untested codes may only shrink.
"""

ELSEWHERE = {
    "tests/cli/internal/test_kairos_provider.py": "MESH-1073 MESH-1074",
    "tests/cli/setup/test_bundle.py": "MESH-5042 MESH-5081 MESH-5082",
    "tests/k3s/maintenance/test_installer.py": "MESH-5092",
    "tests/k3s/maintenance/test_rules.py": "MESH-5087 MESH-5089 MESH-5090",
    "tests/lab/maintenance/test_reboots.py": "MESH-5083 MESH-5091",
    "tests/lab/maintenance/test_upgrades.py": "MESH-5084",
    "tests/lab/real_k3s/test_maintenance.py": "MESH-5088",
    "tests/k3s/launch/test_server_token.py": "MESH-5060",
    "tests/lab/network/test_addresses.py": "MESH-6026",
    "tests/lab/network/test_interfaces.py": "MESH-3111 MESH-3112 MESH-3113",
    "tests/lab/machine/test_disks.py": "MESH-2001 MESH-2030",
    "tests/lab/machine/test_diagnosis.py": "MESH-4071 MESH-5072",
    "tests/lab/demo/test_failover_bench.py": "MESH-8022",
    "tests/lab/network/test_firewall.py": "MESH-3323 MESH-3324",
    "tests/lab/recovery/test_readdress.py": "MESH-4021",
    "tests/lab/recovery/test_rolling_restart.py": "MESH-3314",
    "tests/lab/tokens/test_rotation.py": "MESH-3347 MESH-3356 MESH-4052",
    "tests/lab/tokens/test_stolen.py": "MESH-4051 MESH-4055",
    "tests/lab/tokens/test_tokens.py": "MESH-3101",
    "tests/lab/tokens/test_limits.py": "MESH-3348 MESH-3349",
    "tests/lab/wan/test_nat.py": "MESH-8012",
    "tests/lab/recovery/test_reset.py": "MESH-3319 MESH-4036",
    "tests/lab/demo/test_subcommands.py": "MESH-8002 MESH-8003 MESH-8005 MESH-8006",
    "tests/lab/network/test_vip.py": "MESH-6033",
    "tests/node/health/test_shared_errors.py": "MESH-4070",
    "tests/roles/voters/test_duplicate_hardware.py": "MESH-4004",
    "tests/mesh/auth/test_limited_tokens.py": "MESH-3355",
    "tests/k3s/monitor/cluster/test_probes.py": "MESH-5050 MESH-5052",
    "tests/daemon/tasks/test_hosts_file.py": "MESH-3345",
    "tests/health/network/test_network_probes.py": "MESH-3380 MESH-3381 MESH-3382 MESH-3385",
    "tests/services/adoption/test_adopt.py": "MESH-5044 MESH-5046 MESH-5048 MESH-5049 MESH-7135",
    "tests/services/remote/test_restore.py": "MESH-7134",
    "tests/k3s/apply/adoption/test_checks.py": "MESH-5045",
    "tests/cli/diagnose/test_logs.py": "MESH-7020",
    "tests/daemon/handlers/test_tokens.py": "MESH-1076 MESH-4056",
}
"""Codes for which a test in the named file, usually in the lab, causes the error and fixes it."""

AT_MOST = 58

NOT_FOLLOWED = {
    "it says where to look, or what to do with a machine that somebody has to find": (
        "MESH-2031 MESH-3303 MESH-3318 MESH-4005 MESH-4006 MESH-4029 MESH-4039 MESH-4047 MESH-6030"
    ),
    "it says that something passes by itself, and where to watch it": (
        "MESH-3102 MESH-4031 MESH-4044 MESH-6032 MESH-7019 MESH-7047 MESH-7062"
    ),
    "several machines are needed, and time: no laboratory does it yet": (
        "MESH-3103 MESH-3304 MESH-3306 MESH-3313 MESH-3316 MESH-3317 MESH-3330 MESH-3341 MESH-3344 "
        "MESH-4025 MESH-4035 MESH-4038 MESH-4040 MESH-5005 MESH-5036 MESH-7045"
    ),
    "the parts around the core are needed, and no scene puts them together yet": (
        "MESH-1016 MESH-3121 MESH-3122 MESH-7080 MESH-7081"
    ),
    "the disk, the routes or the kernel's settings of a real machine have to change": (
        "MESH-3350 MESH-3351 MESH-3352 MESH-3353 MESH-6035"
    ),
    "the kernel, or a program of somebody else, has to be replaced": (
        "MESH-1053 MESH-2007 MESH-3004 MESH-3120 MESH-4050 MESH-7061 MESH-8007 MESH-8009 MESH-8010 "
        "MESH-8013 MESH-8015 MESH-8019 MESH-8020 MESH-8021"
    ),
    "the warning stays until the secret is taken from where it stands": "MESH-1038 MESH-1040",
}
