#!/bin/sh
# Tests tune.sh on made-up hosts, and the files beside it as far as the tools here allow.
# Exit status 0 when everything holds. Needs no privilege and touches nothing outside a temporary
# directory.

set -u
here=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
failures=0
shell=sh

fail() {
    echo "FAIL: $*"
    failures=$((failures + 1))
}

put() {
    mkdir -p "$(dirname "$host/$1")"
    printf '%s\n' "$2" >"$host/$1"
}

# The value of a knob of the made-up host.
get() {
    cat "$host/$1"
}

expect() {
    [ "$(get "$1")" = "$2" ] || fail "$shell: $1 is '$(get "$1")', expected '$2'"
}

says() {
    grep -qF -- "$1" "$work/out" || {
        fail "$shell: the output lacks '$1'"
        sed 's/^/    /' "$work/out"
    }
}

silent_about() {
    grep -qF -- "$1" "$work/out" && fail "$shell: the output must not have '$1'"
}

# run STATUS ARGUMENTS...
run() {
    want=$1
    shift
    "$shell" "$here/tune.sh" --root "$host" "$@" >"$work/out" 2>&1
    got=$?
    [ "$got" -eq "$want" ] || {
        fail "$shell: tune.sh $*: status $got, expected $want"
        sed 's/^/    /' "$work/out"
    }
}

# A host with four CPUs, an NVMe disk, a network card with two queues, and one interrupt more.
make_host() {
    host=$work/host
    rm -rf "$host"
    put sys/devices/system/cpu/online 0-3
    for cpu in 0 1 2 3; do
        put sys/devices/system/cpu/cpu$cpu/cpufreq/scaling_governor powersave
        put sys/devices/system/cpu/cpu$cpu/cpuidle/state0/latency 0
        put sys/devices/system/cpu/cpu$cpu/cpuidle/state0/disable 0
        put sys/devices/system/cpu/cpu$cpu/cpuidle/state1/latency 133
        put sys/devices/system/cpu/cpu$cpu/cpuidle/state1/disable 0
    done
    put sys/kernel/mm/transparent_hugepage/enabled '[always] madvise never'
    put proc/sys/kernel/numa_balancing 1
    put proc/sys/net/core/rmem_max 212992
    put proc/sys/net/core/wmem_max 16777216
    put sys/block/nvme0n1/queue/scheduler '[mq-deadline] kyber none'
    put sys/block/nvme0n1/queue/nomerges 0
    put sys/block/nvme0n1/queue/rq_affinity 1
    put sys/block/nvme0n1/queue/write_cache 'write back'
    put sys/class/net/eth9/device/msi_irqs/30 msix
    put sys/class/net/eth9/device/msi_irqs/31 msix
    put sys/class/net/eth9/device/msi_irqs/32 msix
    for irq in 7 30 31 32; do
        put proc/irq/$irq/smp_affinity_list 0-3
    done
}

all='--cores 2-3 --device nvme0n1 --nic eth9'

test_dry_run_changes_nothing() {
    make_host
    cp -a "$host" "$work/before"
    # shellcheck disable=SC2086
    run 0 $all
    diff -r "$work/before" "$host" >/dev/null || fail "$shell: a dry run changed something"
    says 'would   /sys/block/nvme0n1/queue/scheduler: mq-deadline -> none'
    says 'would   /proc/sys/net/core/rmem_max: 212992 -> 8388608'
    says 'ok      /proc/sys/net/core/wmem_max = 16777216 (at least 8388608)'
    says 'absent  /proc/sys/net/core/netdev_max_backlog'
    says 'absent  /sys/kernel/mm/transparent_hugepage/defrag'
    says 'isolcpus=managed_irq,domain,2,3 irqaffinity=0,1'
    says 'nothing was changed'
    silent_about cpuidle
    silent_about 'cpu0/cpufreq'
    # shellcheck disable=SC2086
    run 0 --dry-run $all
    rm -rf "$work/before"
}

test_apply_and_revert() {
    make_host
    cp -a "$host" "$work/before"
    # shellcheck disable=SC2086
    run 0 --apply $all
    expect sys/devices/system/cpu/cpu2/cpufreq/scaling_governor performance
    expect sys/devices/system/cpu/cpu1/cpufreq/scaling_governor powersave
    expect sys/kernel/mm/transparent_hugepage/enabled madvise
    expect proc/sys/kernel/numa_balancing 0
    expect proc/sys/net/core/rmem_max 8388608
    expect proc/sys/net/core/wmem_max 16777216
    expect sys/block/nvme0n1/queue/scheduler none
    expect sys/block/nvme0n1/queue/write_cache 'write back'
    expect proc/irq/7/smp_affinity_list 0,1
    expect proc/irq/30/smp_affinity_list 0
    expect proc/irq/31/smp_affinity_list 1
    expect proc/irq/32/smp_affinity_list 0
    # A second run finds nothing to do; a third with other CPUs must not forget the originals.
    # shellcheck disable=SC2086
    run 0 --apply $all
    silent_about 'set  '
    run 0 --apply --cores 1-3 --device nvme0n1 --nic eth9
    expect proc/irq/31/smp_affinity_list 0
    twice=$(cut -f 1 "$host/run/felix-uring-tuning.state" | sort | uniq -d)
    [ -z "$twice" ] || fail "$shell: recorded more than once: $twice"
    run 0 --revert
    [ ! -e "$host/run/felix-uring-tuning.state" ] || fail "$shell: the state file stays after a revert"
    # The made-up host does not put the brackets back; a real one draws them itself.
    put sys/kernel/mm/transparent_hugepage/enabled '[always] madvise never'
    put sys/block/nvme0n1/queue/scheduler '[mq-deadline] kyber none'
    rmdir "$host/run"
    diff -r "$work/before" "$host" || fail "$shell: a revert did not restore everything"
    run 0 --revert
    says 'nothing to revert'
    rm -rf "$work/before"
}

test_refusals_are_counted_and_the_rest_goes_on() {
    make_host
    # A knob that reads and refuses to be written, also by root.
    ln -sf /proc/version "$host/proc/sys/kernel/numa_balancing"
    run 1 --apply --cores 2-3
    says 'refused /proc/sys/kernel/numa_balancing'
    expect proc/irq/30/smp_affinity_list 0,1
    run 0 --revert
    says 'had not been changed'
    expect proc/irq/30/smp_affinity_list 0-3
    # Without a place for the old values nothing is changed.
    make_host
    ln -sf /proc/version "$work/no-state"
    run 1 --apply --only numa --state "$work/no-state/x"
    expect proc/sys/kernel/numa_balancing 1
}

test_fixed_interrupts_are_no_refusals() {
    make_host
    # Newer kernels make the file of a fixed interrupt read-only.
    chmod 444 "$host/proc/irq/7/smp_affinity_list"
    # Older ones let it be opened and fail every write, as they do with this file.
    ln -sf /proc/self/uid_map "$host/proc/irq/30/smp_affinity_list"
    run 0 --only irq --cores 2-3
    says 'the kernel does not let these interrupts move: 7'
    run 0 --apply --only irq --cores 2-3
    says 'the kernel does not let these interrupts move: 30,7'
    expect proc/irq/7/smp_affinity_list 0-3
    expect proc/irq/31/smp_affinity_list 0,1
    run 0 --only irq --cores 2-3
    silent_about 'would '
    run 0 --revert
    [ -z "$(ls "$host/run")" ] || fail "$shell: a revert leaves $(ls "$host/run")"
}

test_an_interrupt_that_could_move_and_does_not_is_refused() {
    make_host
    # This file takes its own value back, but no list.
    ln -sf /proc/self/oom_score_adj "$host/proc/irq/7/smp_affinity_list"
    run 1 --apply --only irq --cores 2-3 --irq-cpus 2000-2001
    says 'refused /proc/irq/7/smp_affinity_list'
}

test_cpu_lists_are_compared_as_sets() {
    make_host
    put proc/irq/7/smp_affinity_list 0-1
    put proc/irq/30/smp_affinity_list 1
    put proc/irq/31/smp_affinity_list 1-2
    for arguments in '--cores 2-3' '--cores 2-3 --irq-cpus 1,0'; do
        # shellcheck disable=SC2086
        run 0 --only irq $arguments
        says 'ok      /proc/irq/7/smp_affinity_list = 0-1'
        says 'ok      /proc/irq/30/smp_affinity_list = 1'
        says 'would   /proc/irq/31/smp_affinity_list'
    done
}

test_groups_and_bare_hosts() {
    make_host
    run 0 --apply --only idle --cores 3-3
    expect sys/devices/system/cpu/cpu3/cpuidle/state1/disable 1
    expect sys/devices/system/cpu/cpu3/cpuidle/state0/disable 0
    expect sys/devices/system/cpu/cpu2/cpuidle/state1/disable 0
    expect proc/sys/kernel/numa_balancing 1
    run 0 --only irq --cores 0-3
    says 'nowhere to move interrupts'
    host=$work/empty
    mkdir -p "$host"
    # shellcheck disable=SC2086
    run 0 --apply --cores 0-1 --device sda
    silent_about 'set  '
    [ -z "$(find "$host" -type f)" ] || fail "$shell: files appeared on a bare host"
}

test_disks_below_lvm_and_partitions() {
    make_host
    put sys/block/nvme0n1/nvme0n1p3/partition 3
    put sys/block/dm-0/slaves/nvme0n1p3 ''
    put sys/block/dm-1/slaves/dm-0 ''
    mkdir -p "$host/sys/class/block" "$host/dev/mapper"
    for device in nvme0n1 nvme0n1/nvme0n1p3 dm-0 dm-1; do
        ln -s "../../block/$device" "$host/sys/class/block/"
    done
    ln -s ../dm-1 "$host/dev/mapper/vg-data"
    put bin/findmnt 'echo /dev/mapper/vg-data'
    chmod +x "$host/bin/findmnt"
    for arguments in '--data-dir /data' '--device nvme0n1p3' '--device dm-1'; do
        # shellcheck disable=SC2086
        PATH=$host/bin:$PATH run 0 --only disk $arguments
        says 'would   /sys/block/nvme0n1/queue/scheduler: mq-deadline -> none'
    done
}

test_merging_is_left_alone_below_a_raid() {
    make_host
    put sys/block/md0/slaves/nvme0n1 ''
    put sys/block/nvme0n1/holders/md0 ''
    put sys/block/sda/sda1/holders/md1 ''
    put sys/block/sda/queue/nomerges 0
    put sys/block/sdb/queue/nomerges 0
    mkdir -p "$host/sys/class/block"
    for device in md0 nvme0n1 sda sdb; do
        ln -s "../../block/$device" "$host/sys/class/block/"
    done
    run 0 --apply --only disk --device md0,sda,sdb
    expect sys/block/nvme0n1/queue/nomerges 0
    expect sys/block/nvme0n1/queue/rq_affinity 2
    expect sys/block/sda/queue/nomerges 0
    expect sys/block/sdb/queue/nomerges 2
}

# Two sockets of two cores, whose second threads are CPUs 4 to 7. The card is on the first socket.
test_interrupts_avoid_sibling_threads_and_the_far_socket() {
    for expected in '1-1 0,4,0 0,2,3,4,6,7 1,5' '0-1 2,3,6 2,3,6,7 0,1,4,5' '0-3 4,5,4 4,5,6,7 0,1,2,3'; do
        make_host
        put sys/devices/system/cpu/online 0-7
        for cpu in 0 1 2 3 4 5 6 7; do
            put sys/devices/system/cpu/cpu$cpu/topology/thread_siblings_list $((cpu % 4)),$((cpu % 4 + 4))
        done
        put sys/class/net/eth9/device/local_cpulist 0-1,4-5
        # The data cores, the CPUs of the card's three queues, those of other interrupts, and the isolated ones.
        # shellcheck disable=SC2086
        set -- $expected
        run 0 --apply --only irq,isolation --cores "$1" --nic eth9
        queues=$(cat "$host"/proc/irq/3?/smp_affinity_list | paste -s -d ,)
        [ "$queues" = "$2" ] || fail "$shell: --cores $1 puts the queues on $queues, expected $2"
        expect proc/irq/7/smp_affinity_list "$3"
        says "isolcpus=managed_irq,domain,$4 irqaffinity=$3"
    done
    run 0 --apply --only irq --cores 1-1 --nic eth9 --irq-cpus 5,7
    expect proc/irq/31/smp_affinity_list 7
}

test_every_path_of_a_multipath_drive() {
    make_host
    put sys/block/nvme1n1/queue/nomerges 0
    put sys/block/nvme1n1/nvme1n1p1/partition 1
    mkdir -p "$host/sys/class/block"
    ln -s ../../block/nvme1n1/nvme1n1p1 "$host/sys/class/block/"
    for path in nvme1c1n1 nvme1c2n1 nvme1c1n11 nvme11c3n1; do
        put sys/block/$path/queue/rq_affinity 1
    done
    run 0 --apply --only disk --device nvme1n1p1
    expect sys/block/nvme1c1n1/queue/rq_affinity 2
    expect sys/block/nvme1c2n1/queue/rq_affinity 2
    expect sys/block/nvme1c1n11/queue/rq_affinity 1
    expect sys/block/nvme11c3n1/queue/rq_affinity 1
    silent_about /sys/block/nvme1n1/
}

# At a host's first boot the broker has not made its data directories yet.
test_several_data_directories_that_do_not_exist_yet() {
    make_host
    put sys/block/nvme1n1/queue/rq_affinity 1
    mkdir "$host/disk 0" "$host/disk 1"
    # shellcheck disable=SC2016
    put bin/findmnt 'for target; do :; done; [ -e "$target" ] && echo "/dev/nvme${target##* }n1"'
    chmod +x "$host/bin/findmnt"
    PATH=$host/bin:$PATH run 0 --apply --only disk --data-dir "$host/disk 0/a/b" --data-dir "$host/disk 1"
    expect sys/block/nvme0n1/queue/rq_affinity 2
    expect sys/block/nvme1n1/queue/rq_affinity 2
}

test_usage() {
    make_host
    for arguments in '--cores 3-1' '--cores 1,x' '--cores 4' '--cores' '--only nonsense' '--frob' \
        '--irq-cpus a' '--nic none0 --cores 1-1'; do
        # shellcheck disable=SC2086
        run 2 $arguments
        says 'tune.sh: '
    done
    run 0 --help
    says '--revert'
}

test_unit() {
    command -v systemd-analyze >/dev/null 2>&1 || {
        echo "skipped: no systemd-analyze here, the units are not verified"
        return 0
    }
    # The programs and the user need not exist where this runs.
    for unit in felix-uring.service felix-uring-gateway.service felix-uring-tune.service; do
        sed -e 's|/usr/local/[^ ]*|/bin/true|' -e '/^User=/d; /^Group=/d' "$here/$unit" >"$work/$unit"
        systemd-analyze verify --man=no "$work/$unit" >"$work/out" 2>&1 || fail "$unit: $(cat "$work/out")"
        [ ! -s "$work/out" ] || fail "$unit: $(cat "$work/out")"
    done
}

# systemd restarts after any failure of another command than the main one, whatever its status.
test_only_the_main_process_can_fail_the_unit() {
    failing=$(grep -E '^Exec[A-Za-z]+=[^-]' "$here/felix-uring.service" | cut -d = -f 1)
    [ "$failing" = ExecStart ] || fail "commands that can fail the unit: $failing"
}

test_sysctl_file_agrees_with_the_script() {
    for setting in net.core.rmem_max net.core.wmem_max net.core.netdev_max_backlog kernel.numa_balancing; do
        value=$(sed -n "s/^$setting = //p" "$here/felix-uring.sysctl.conf")
        path=/proc/sys/$(echo "$setting" | tr . /)
        grep -qE "_knob $path $value( |\$)" "$here/tune.sh" || fail "$setting = $value is not what tune.sh sets"
    done
}

for shell in sh bash; do
    command -v "$shell" >/dev/null 2>&1 || continue
    test_dry_run_changes_nothing
    test_apply_and_revert
    test_refusals_are_counted_and_the_rest_goes_on
    test_fixed_interrupts_are_no_refusals
    test_an_interrupt_that_could_move_and_does_not_is_refused
    test_cpu_lists_are_compared_as_sets
    test_groups_and_bare_hosts
    test_disks_below_lvm_and_partitions
    test_merging_is_left_alone_below_a_raid
    test_interrupts_avoid_sibling_threads_and_the_far_socket
    test_every_path_of_a_multipath_drive
    test_several_data_directories_that_do_not_exist_yet
    test_usage
done
test_unit
test_only_the_main_process_can_fail_the_unit
test_sysctl_file_agrees_with_the_script

if [ "$failures" -gt 0 ]; then
    echo "$failures failed"
    exit 1
fi
echo "tuning: all tests passed"
