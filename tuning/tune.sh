#!/bin/sh
# Tunes a Linux host for felix-uring. Shows what it would do and why; changes nothing unless asked.
#
#   tune.sh [--dry-run]          print every change with its reason (default)
#   tune.sh --apply              make the changes; the previous values go to the state file
#   tune.sh --revert             put the previous values back
#
#   --cores LIST                 CPUs of the data cores, as given to `felix-uring serve --cores`
#   --irq-cpus LIST              CPUs for interrupts (default: those that share no physical core with --cores)
#   --data-dir DIR               tune the disk under DIR; may be repeated
#   --device NAME                tune this block device (nvme0n1); may be repeated with commas
#   --nic NAME                   spread the interrupts of this network interface over the CPUs of its socket
#   --only GROUP[,GROUP...]      of: cpu thp numa udp disk irq idle memlock isolation
#   --state FILE                 default /run/felix-uring-tuning.state
#   --root DIR                   use DIR/sys and DIR/proc instead of the real ones (for tests)
#
# Nothing here survives a reboot, nor edits a file under /etc or /boot. To apply it at every boot,
# enable felix-uring-tune.service. `idle` costs power and runs only when named with --only.
# Exit status: 0 done, 1 some change was refused, 2 usage. Interrupts that the kernel lets nobody
# move are listed in a note, and are no refusals.

set -u

mode=dry-run
cores=''
irq_cpus=''
data_dirs=''
devices=''
nic=''
only='cpu,thp,numa,udp,disk,irq,memlock,isolation'
root=''
state=''
refused=0
here=$(dirname "$0")
newline='
'

die() {
    echo "tune.sh: $*" >&2
    exit 2
}

need_value() {
    [ $# -ge 2 ] || die "$1 needs a value"
}

while [ $# -gt 0 ]; do
    case "$1" in
        --dry-run) mode=dry-run ;;
        --apply) mode=apply ;;
        --revert) mode=revert ;;
        --cores) need_value "$@"; cores=$2; shift ;;
        --irq-cpus) need_value "$@"; irq_cpus=$2; shift ;;
        --data-dir) need_value "$@"; data_dirs=$data_dirs$2$newline; shift ;;
        --device) need_value "$@"; devices=$(echo "$2" | tr ',' ' '); shift ;;
        --nic) need_value "$@"; nic=$2; shift ;;
        --only) need_value "$@"; only=$2; shift ;;
        --state) need_value "$@"; state=$2; shift ;;
        --root) need_value "$@"; root=${2%/}; shift ;;
        -h | --help) sed -n '2,/^$/s/^# \{0,1\}//p' "$0"; exit 0 ;;
        *) die "unknown argument $1 (see --help)" ;;
    esac
    shift
done

state=${state:-$root/run/felix-uring-tuning.state}
# The interrupts that --apply found to be fixed, for later dry runs.
fixed_state=$state.fixed

# ---- lists of CPUs ------------------------------------------------------------------------------

# expand 0-2,5 -> "0 1 2 5 "; ends the (sub)shell with status 2 when it is no list
expand() {
    for part in $(echo "$1" | tr ',' ' '); do
        case "$part" in
            *[!0-9-]* | -* | *- | *-*-*) die "'$1' is not a list of CPUs like 0-3,6" ;;
            *-*)
                at=${part%-*}
                [ "$at" -le "${part#*-}" ] || die "the range $part runs backwards"
                while [ "$at" -le "${part#*-}" ]; do
                    printf '%s ' "$at"
                    at=$((at + 1))
                done
                ;;
            *) printf '%s ' "$part" ;;
        esac
    done
}

# without "0 1 2 3" "1 2" -> "0 3"
without() {
    for item in $1; do
        case " $2 " in
            *" $item "*) ;;
            *) printf '%s ' "$item" ;;
        esac
    done
}

commas() {
    echo "$*" | sed 's/^ *//; s/ *$//; s/  */,/g'
}

# siblings_of "2 3" -> "2 3 34 35": these CPUs and the other threads of their physical cores
siblings_of() {
    for cpu in $1; do
        echo "$cpu"
        expand "$(cat "$root/sys/devices/system/cpu/cpu$cpu/topology/thread_siblings_list" 2>/dev/null)"
        echo
    done | tr ' ' '\n' | grep . | sort -nu | tr '\n' ' '
}

# ---- one change ---------------------------------------------------------------------------------

# The value of a knob; for knobs like "mq-deadline [none]" the chosen word.
current_value() {
    value=$(cat "$1" 2>/dev/null) || return 1
    case "$value" in
        *\[*\]*) echo "$value" | sed 's/.*\[\(.*\)\].*/\1/' ;;
        *) echo "$value" ;;
    esac
}

# remember KNOB OLD: only the first value counts, or a second --apply would forget the original.
remember() {
    if [ -f "$state" ] && cut -f 1 "$state" | grep -qxF "$1"; then
        return 0
    fi
    mkdir -p "$(dirname "$state")" && printf '%s\t%s\n' "$1" "$2" >>"$state"
}

# Says why, once for a run of changes with the same reason.
last_reason=''
because() {
    [ "$1" = "$last_reason" ] || echo "        $1"
    last_reason=$1
}

# set_knob KNOB VALUE REASON
set_knob() {
    knob=$1
    wanted=$2
    file=$root$knob
    if [ ! -e "$file" ]; then
        echo "absent  $knob (this host has no such setting)"
        return 0
    fi
    if ! old=$(current_value "$file"); then
        echo "absent  $knob (not readable)"
        return 0
    fi
    if [ "$old" = "$wanted" ]; then
        echo "ok      $knob = $wanted"
        return 0
    fi
    if [ "$mode" = dry-run ]; then
        echo "would   $knob: $old -> $wanted"
        because "$3"
        return 0
    fi
    if ! remember "$knob" "$old"; then
        echo "refused $knob (the state file $state cannot be written, so it is left alone)"
        refused=$((refused + 1))
        return 0
    fi
    if (printf '%s\n' "$wanted" >"$file") 2>/dev/null; then
        echo "set     $knob: $old -> $wanted"
        because "$3"
    else
        echo "refused $knob (stays $old; the kernel or a missing privilege forbids it)"
        refused=$((refused + 1))
    fi
}

# raise_knob KNOB VALUE REASON: never lowers what somebody has set higher.
raise_knob() {
    old=$(current_value "$root$1" 2>/dev/null) || old=''
    case "$old" in
        '' | *[!0-9]*) ;;
        *)
            if [ "$old" -ge "$2" ]; then
                echo "ok      $1 = $old (at least $2)"
                return 0
            fi
            ;;
    esac
    set_knob "$1" "$2" "$3"
}

# knobs GLOB: the knobs under the root that match, without the root.
knobs() {
    for path in $root$1; do
        [ -e "$path" ] && echo "${path#"$root"}"
    done
}

revert() {
    rm -f "$fixed_state"
    if [ ! -f "$state" ]; then
        echo "nothing to revert: no state file $state"
        return 0
    fi
    kept=''
    # Last change first, in case one depends on another.
    reversed=$(sed -n '1!G;h;$p' "$state")
    while IFS="$(printf '\t')" read -r knob old; do
        if [ ! -e "$root$knob" ]; then
            echo "absent  $knob (gone; was $old)"
        elif (printf '%s\n' "$old" >"$root$knob") 2>/dev/null; then
            echo "revert  $knob = $old"
        elif [ "$(current_value "$root$knob")" = "$old" ]; then
            echo "ok      $knob = $old (had not been changed)"
        else
            echo "refused $knob (should be $old)"
            kept="$kept$knob	$old
"
            refused=$((refused + 1))
        fi
    done <<LIST
$reversed
LIST
    if [ -n "$kept" ]; then
        printf '%s' "$kept" >"$state"
    else
        rm -f "$state"
    fi
}

# ---- the groups ---------------------------------------------------------------------------------

tune_cpu() {
    for knob in $(knobs '/sys/devices/system/cpu/cpu[0-9]*/cpufreq/scaling_governor'); do
        number=$(echo "$knob" | sed 's|.*/cpu\([0-9]*\)/cpufreq/.*|\1|')
        case " $data_cpus " in
            "  " | *" $number "*) ;;
            *) continue ;;
        esac
        set_knob "$knob" performance \
            "a data core sleeps between bursts; a governor that follows load wakes it at a low clock"
    done
}

tune_thp() {
    set_knob /sys/kernel/mm/transparent_hugepage/enabled madvise \
        "assembling huge pages stops a core for milliseconds; the log buffers get them with madvise too"
    set_knob /sys/kernel/mm/transparent_hugepage/defrag madvise \
        "the same for memory compaction on a page fault"
}

tune_numa() {
    set_knob /proc/sys/kernel/numa_balancing 0 \
        "pinned executors never move, so unmapping their pages to watch accesses is pure cost"
}

tune_udp() {
    raise_knob /proc/sys/net/core/rmem_max 8388608 \
        "QUIC receives offloaded batches of up to 64 KiB; a full buffer drops them silently"
    raise_knob /proc/sys/net/core/wmem_max 8388608 \
        "the same towards the network: one batch per connection and core is in flight"
    raise_knob /proc/sys/net/core/netdev_max_backlog 4096 \
        "packets queue here when a core is busy for longer than the card's ring lasts"
    echo "note    to keep it: cp $here/felix-uring.sysctl.conf /etc/sysctl.d/90-felix-uring.conf"
}

# nvme_paths NAME: with multipath, nvmeXnY has no request queue; each hidden nvmeXcZnY has one.
nvme_paths() {
    case "$1" in
        nvme*c*) ;;
        nvme*n*) knobs "/sys/block/${1%n*}c[0-9]*n${1##*n}" | sed 's|.*/||' ;;
    esac
}

# disks_below NAME: the request queues under a partition or a stack of LVM, RAID, encryption and multipath.
# One that serves such a stack is printed as NAME:stacked.
disks_below() (
    entry=$root/sys/class/block/$1
    mark=${2:-}
    for holder in "$entry"/holders/* "$entry"/*/holders/*; do
        [ -e "$holder" ] && mark=:stacked
    done
    below=$(ls "$entry/slaves" 2>/dev/null)
    if [ -e "$entry/partition" ]; then
        below=$(basename "$(dirname "$(readlink -f "$entry")")")
    fi
    [ -n "$below" ] || below=$(nvme_paths "$1")
    [ -n "$below" ] || echo "$1$mark"
    for name in $below; do
        disks_below "$name" "$mark"
    done
)

# device_of DIR: the device that holds DIR, or will hold it once the broker has created it.
device_of() (
    dir=$1
    while [ ! -e "$dir" ] && [ "$dir" != "$(dirname "$dir")" ]; do
        dir=$(dirname "$dir")
    done
    device=$(findmnt -no SOURCE --target "$dir" 2>/dev/null | sed 's/\[.*//')
    echo "${device:-none}"
)

# The disks under --device or the data directories, as names in /sys/block.
find_devices() {
    if [ -z "$devices" ]; then
        devices=$(printf '%s' "$data_dirs" | while IFS= read -r dir; do
            [ -z "$dir" ] || device_of "$dir"
        done)
    fi
    devices=$(for device in $devices; do
        # /dev/mapper/NAME is a link to the kernel's name, dm-N.
        [ -L "$root$device" ] && device=$(readlink -f "$root$device")
        disks_below "$(basename "$device")"
    done | sort -u)
}

tune_disk() {
    find_devices
    if [ -z "$devices" ]; then
        echo "note    no --device and no --data-dir: disks are left alone"
        return 0
    fi
    for device in $devices; do
        queue=/sys/block/${device%:stacked}/queue
        set_knob "$queue/scheduler" none \
            "one writer a core with few, large, already ordered writes: a scheduler only adds a lock"
        # RAID 5 and 6 cut every write into pieces of 4 KiB, which the drive's queue must merge again. LVM can hide
        # such a RAID, so every stack is spared.
        case "$device" in
            *:stacked) echo "note    $queue/nomerges is left alone: a RAID above the drive may rely on merging" ;;
            *)
                set_knob "$queue/nomerges" 2 \
                    "commit groups are whole; looking for neighbours to merge with costs CPU and finds none"
                ;;
        esac
        set_knob "$queue/rq_affinity" 2 \
            "completes on the CPU that submitted, where the executor and its caches are; on ext4 a kernel thread then runs there too, even if it is isolated"
        set_knob "$queue/wbt_lat_usec" 0 \
            "throttling of background writes is for page cache traffic; the logs bypass it"
        if cache=$(current_value "$root$queue/write_cache"); then
            echo "note    $queue/write_cache = $cache (never changed here: it decides what a flush does)"
        fi
    done
}

# is_fixed KNOB OLD: whether the kernel lets nobody move this interrupt, like the timer's or an NVMe queue's.
is_fixed() {
    # Newer kernels make the file read-only.
    [ "$(stat -L -c %a "$root$1")" = 444 ] && return 0
    # Older ones show it only by failing a write, which a dry run must not try.
    if [ "$mode" = dry-run ]; then
        grep -qsxF "$1" "$fixed_state"
        return
    fi
    # A file that cannot be opened means a missing privilege, which is a refusal.
    (true >>"$root$1") 2>/dev/null || return 1
    # An interrupt that can move accepts the CPUs that it has.
    (printf '%s\n' "$2" >"$root$1") 2>/dev/null && return 1
    (mkdir -p "$(dirname "$fixed_state")" && echo "$1" >>"$fixed_state") 2>/dev/null
    return 0
}

# move_irq NUMBER CPUS REASON: leaves an interrupt alone that is on some of these CPUs and on no other.
move_irq() {
    knob=/proc/irq/$1/smp_affinity_list
    if old=$(current_value "$root$knob"); then
        if old_cpus=$(expand "$old" 2>/dev/null) && [ -z "$(without "$old_cpus" "$2")" ]; then
            echo "ok      $knob = $old"
            return 0
        fi
        if is_fixed "$knob" "$old"; then
            fixed_irqs="$fixed_irqs $1"
            return 0
        fi
    fi
    set_knob "$knob" "$(commas "$2")" "$3"
}

tune_irq() {
    if [ -z "$cores" ]; then
        echo "note    no --cores: interrupts are left alone"
        return 0
    fi
    if [ -z "$(commas "$quiet_cpus")" ]; then
        echo "note    every CPU is a data core: there is nowhere to move interrupts to"
        return 0
    fi
    if [ -z "$root" ] && pidof irqbalance >/dev/null 2>&1; then
        echo "note    irqbalance runs and will move interrupts back: stop it, or ban the data CPUs"
    fi
    own=''
    fixed_irqs=''
    [ "$mode" = dry-run ] || rm -f "$fixed_state" 2>/dev/null
    if [ -n "$nic" ]; then
        [ -d "$root/sys/class/net/$nic" ] || die "there is no network interface $nic"
        own=$(ls "$root/sys/class/net/$nic/device/msi_irqs" 2>/dev/null | sort -n | tr '\n' ' ')
        [ -n "$own" ] || echo "note    $nic lists no interrupts of its own (a virtual card?)"
        spread_nic
    fi
    for knob in $(knobs '/proc/irq/[0-9]*/smp_affinity_list'); do
        number=$(echo "$knob" | sed 's|/proc/irq/\([0-9]*\)/.*|\1|')
        case " $own " in *" $number "*) continue ;; esac
        move_irq "$number" "$quiet_cpus" "keeps interrupts of other devices off the data cores"
    done
    if [ -n "$fixed_irqs" ]; then
        echo "note    the kernel does not let these interrupts move: $(commas "$fixed_irqs")"
    fi
}

spread_nic() {
    near=$(expand "$(cat "$root/sys/class/net/$nic/device/local_cpulist" 2>/dev/null)")
    near=$(without "$quiet_cpus" "$(without "$quiet_cpus" "$near")")
    # The operator's list stands, and the far socket is better than a data core.
    if [ -n "$irq_cpus" ] || [ -z "$near" ]; then
        near=$quiet_cpus
    fi
    next=$near
    for number in $own; do
        [ -n "$(commas "$next")" ] || next=$near
        cpu=$(echo "$next" | sed 's/^ *//' | cut -d ' ' -f 1)
        next=$(without "$next" "$cpu")
        move_irq "$number" "$cpu" \
            "one queue of $nic a CPU, beside the data cores: receiving does not interrupt a commit"
    done
}

# Deep sleep states of the data cores; only when named, because it costs power all day.
tune_idle() {
    for state_dir in $(knobs '/sys/devices/system/cpu/cpu[0-9]*/cpuidle/state[0-9]*'); do
        number=$(echo "$state_dir" | sed 's|.*/cpu\([0-9]*\)/cpuidle/.*|\1|')
        case " $data_cpus " in
            "  " | *" $number "*) ;;
            *) continue ;;
        esac
        latency=$(current_value "$root$state_dir/latency") || continue
        if [ "$latency" -gt 20 ] 2>/dev/null; then
            set_knob "$state_dir/disable" 1 "waking from this state takes $latency us of every first packet"
        fi
    done
}

show_memlock() {
    if [ -z "$cores" ]; then
        count=$(ls -d "$root"/sys/devices/system/cpu/cpu[0-9]* 2>/dev/null | grep -c .)
    else
        count=$(echo "$data_cpus" | wc -w)
    fi
    # An executor has three small rings of 72 KiB with their registered memory, and one of 404 KiB at depth 4096.
    bytes=$((count * (3 * 72 + 404) * 1024))
    echo "note    locked memory: $count executors at queue depth 4096 need at most"
    echo "        $bytes bytes. In the unit: LimitMEMLOCK=$bytes (felix-uring.service has infinity);"
    echo "        for a shell user: echo 'felix-uring - memlock $((bytes / 1024))' > /etc/security/limits.d/felix-uring.conf"
}

show_isolation() {
    if [ -z "$cores" ]; then
        echo "note    no --cores: no CPU isolation to suggest"
        return 0
    fi
    # Whatever runs on a data core's second thread takes time from it.
    list=$(commas "$(without "$(siblings_of "$data_cpus")" "$(without "$quiet_cpus" "$data_cpus")")")
    echo "note    for the steadiest latency, give the data cores to the broker alone. Kernel command line"
    echo "        (edit the boot loader yourself; reboot): nohz_full=$list rcu_nocbs=$list \\"
    echo "        isolcpus=managed_irq,domain,$list irqaffinity=$(commas "$quiet_cpus")"
    echo "        Less drastic and without a reboot: Slice=felix.slice for the broker, AllowedCPUs= for all other slices."
}

# ---- run ----------------------------------------------------------------------------------------

online=$(cat "$root/sys/devices/system/cpu/online" 2>/dev/null || echo 0)
case "$cores" in
    '' | *[,-]*) ;;
    *) die "--cores $cores: a bare number is a count; list the CPUs, one as $cores-$cores (felix-uring check prints them)" ;;
esac
data_cpus=$(expand "$cores") || exit 2
all_cpus=$(expand "$online") || exit 2
if [ -n "$irq_cpus" ]; then
    quiet_cpus=$(expand "$irq_cpus") || exit 2
else
    quiet_cpus=$(without "$all_cpus" "$(siblings_of "$data_cpus")")
    # With a data core on every physical core, their second threads are the lesser harm.
    [ -n "$quiet_cpus" ] || quiet_cpus=$(without "$all_cpus" "$data_cpus")
fi

if [ "$mode" = revert ]; then
    revert
else
    for group in $(echo "$only" | tr ',' ' '); do
        echo "# $group"
        case "$group" in
            cpu | thp | numa | udp | disk | irq | idle) "tune_$group" ;;
            memlock | isolation) "show_$group" ;;
            *) die "unknown group $group" ;;
        esac
    done
    [ "$mode" = dry-run ] && echo "# nothing was changed; --apply makes the changes, --revert undoes them"
fi

if [ "$refused" -gt 0 ]; then
    echo "# $refused refused" >&2
    exit 1
fi
exit 0
