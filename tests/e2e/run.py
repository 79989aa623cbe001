#!/usr/bin/env python3
"""Runs the end-to-end tests: every function test_* of the modules below, each with clusters and a process of its own.

    tests/e2e/run.py --ebb target/debug/ebb [--form short|long] [--only SUBSTRING] [--soak N] [--jobs N]

The short form takes about ten minutes, with two tests at a time. Each change must pass it.

The output of a test is printed when it has ended. Tests mostly wait (for leases, elections, S3), so several can run at a time. A test that
hangs fails: its output shows where each thread waits, and the next test runs.
"""

import argparse
import faulthandler
import importlib
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))
import buckets  # noqa: E402
import harness  # noqa: E402
import network  # noqa: E402

MODULES = [
    "cycle",
    "full",
    "semantics",
    "mounts",
    "keeper",
    "syncs",
    "signals",
    "models",
    "outside",
    "costs",
    "small_files",
    "guest",
    "other_servers",
    "slow_uploads",
    "through",
    "gateway",
    "gateway_input",
    "gateway_users",
    "gateway_tools",
    "kills",
    "voters",
    "shards",
    "histories",
    "soak",
    "leases",
    "promises",
    "lent",
    "links",
    "locks",
    "xattrs",
    "calls",
    "suites",
    "disaster",
    "lost_nodes",
    "replicas",
    "moves",
    "sizing",
    "limits",
    "stalls",
    "jobs",
    "spills",
    "memory",
    "pools",
    "partitions",
    "bad_input",
    "attacks",
    "encryption",
    "users",
    "page",
    "endings",
    "operators",
    "pages",
    "python",
    "access",
    "clocks",
    "doctor",
    "packages",
    "metrics",
    "alerts",
    "foreign_s3",
    "benches",
    "names",
    "kubernetes",
]
# The tests of flushes, outside changes and faults. Their clusters use a real S3 server, 25 ms away,
# as does each test that asks for one.
ON_REAL_S3 = [
    "cycle",
    "full",
    "outside",
    "guest",
    "kills",
    "links",
    "lost_nodes",
    "moves",
    "spills",
]
# These measure, or use all processors, so they run alone.
ALONE = ("benches.", "histories.")
# Not in the short form: modules that repeat other tests in another way or for longer, and most
# tests that take more than 15 s.
LONG = ["shards", "histories", "soak", "benches", "suites", "gateway_tools", "packages", "promises"]
LONG_TESTS = {
    "outside.test_stat_shows_a_change_of_a_file_that_was_cached_when_it_was_new",
    "partitions.test_a_link_too_slow_for_a_lease_keeps_its_session",
    "small_files.test_tar_notices_no_pause_that_outlasts_the_mounts_session",
    "small_files.test_an_unmount_loses_no_closed_file_while_the_leader_is_away",
    "small_files.test_a_long_queue_of_dirty_files_delays_no_other_top_level_directory",
    "small_files.test_closed_files_outlive_the_expiry_of_a_token",
    "small_files.test_a_dead_mount_leaves_a_beginning_of_an_untar",
    "syncs.test_each_way_to_sync_outlives_the_mounts_machine",
    "keeper.test_programs_notice_none_of_200_kills",
    "other_servers.test_a_late_put_of_a_failed_down_does_not_give_the_bucket_away",
    "keeper.test_a_keeper_gives_up_if_no_server_stays_alive",
    "keeper.test_a_successor_needs_no_token_file_and_waits_for_a_new_token",
    "gateway_users.test_one_users_large_xml_bodies_hold_up_no_other",
    "links.test_names_survive_the_bucket",
    "guest.test_changes_that_s3_refuses_are_explained_and_can_be_taken_back",
    "partitions.test_a_node_cut_off_from_the_metadata_plane_is_replaced_and_caught_up",
    "access.test_a_deleted_owner_object_is_written_again",
    "operators.test_a_crowd_of_strangers_locks_no_client_out",
    "through.test_a_file_that_is_not_stored_under_its_name_fails_its_call",
    "voters.test_a_rolling_restart_of_three_voters_fails_no_call",
    "python.test_calls_end_with_a_timeout_while_the_cluster_is_away_also_in_a_child",
    "links.test_random_operations_match_a_local_disk",
    "lent.test_an_unlinked_file_does_not_come_back_though_a_dead_mount_had_it_open",
    "guest.test_a_late_copy_or_delete_is_waited_for_and_then_refused",
    "guest.test_lost_copies_are_settled_although_no_leader_lasts_until_they_expire",
    "sizing.test_the_controller_chooses_the_number_of_nodes_and_says_why",
    "links.test_programs_that_link",
    "leases.test_mounts_are_right_while_leaders_are_killed",
    "full.test_more_is_written_than_a_node_holds_long_before_it_is_due",
    "voters.test_a_voter_whose_disk_is_gone_is_replaced",
    "voters.test_voters_behind_a_slow_link_take_small_files_and_keep_their_leader",
    "voters.test_a_follower_that_was_away_costs_the_leader_little_memory_and_disk",
    "full.test_scratch_files_do_not_fill_the_disk_of_the_metadata",
    "full.test_a_short_disk_of_the_metadata_gets_the_space_of_removed_files_back",
    "voters.test_a_leader_that_its_voters_do_not_hear_serves_no_client",
    "voters.test_one_voter_becomes_three_and_five_and_one",
    "bad_input.test_wrong_s3_is_told_in_words",
    "spills.test_a_scale_in_to_zero_stops_all_nodes_and_keeps_files_without_a_key",
    "outside.test_cached_files_need_no_s3_however_far_it_is",
    "users.test_the_bill_has_the_cached_bytes_and_outlives_the_cluster",
    "pools.test_copies_are_chosen_by_directory",
    "foreign_s3.test_plain_path_against_moto",
    "attacks.test_writes_that_never_end_stall_no_core",
    "partitions.test_a_client_that_does_not_reach_a_node_waits_and_others_do_not",
    "clocks.test_a_clock_that_jumps_stops_nothing",
    "page.test_a_user_sees_only_their_volumes_and_html_stays_text",
    "page.test_top_shows_and_does_the_same_in_a_terminal",
    "alerts.test_alerts_fire_when_a_disk_is_slow",
    "alerts.test_alerts_fire_when_s3_refuses_or_bytes_are_damaged",
    "alerts.test_alerts_fire_when_servers_are_lost_or_a_clock_is_wrong",
    "alerts.test_an_alert_fires_when_the_disk_of_the_metadata_is_full",
    "metrics.test_silent_connections_and_taken_ports_stop_no_server",
    "metrics.test_a_server_is_ready_only_while_the_next_one_may_go",
    "attacks.test_files_without_a_name_count_in_their_quota",
    "attacks.test_no_port_buffers_a_strangers_unfinished_message",
    "doctor.test_a_file_that_s3_refuses_and_a_lost_bucket_are_errors_until_they_end",
    "doctor.test_a_narrow_key_another_shell_and_a_user_get_no_false_error",
    "doctor.test_the_data_is_not_called_safe_while_a_metadata_shard_is_silent",
    "doctor.test_a_full_disk_and_a_disk_that_stands_still_are_named",
    "endings.test_after_a_flush_no_removed_file_has_its_key",
    "bad_input.test_a_node_takes_more_files_than_its_index_has_entries",
    "costs.test_a_log_is_stored_less_and_less_often_and_within_the_limit",
    "costs.test_each_action_sends_the_requests_that_the_page_counts",
    "costs.test_listings_end_a_minute_after_the_last_use_and_begin_again_with_the_next",
    "costs.test_epochs_over_a_data_set_larger_than_the_cache_hit_most_of_the_cache",
    "cycle.test_down_goes_on_as_long_as_files_get_into_the_bucket",
    "cycle.test_tree_survives_flush_zero_and_wake",
    "disaster.test_a_dump_brings_names_back_when_all_servers_are_lost",
    "gateway.test_a_new_certificate_is_used_without_a_restart",
    "gateway_input.test_200_uploads_of_1_gib_and_readers_that_stall_need_less_than_512_mib",
    "gateway_input.test_unread_listings_need_less_than_512_mib",
    "gateway_input.test_mutated_requests_end_no_gateway",
    "gateway_users.test_a_new_connection_has_time_for_its_first_request",
    "gateway_users.test_connections_that_are_slow_to_make_room_lock_no_client_out",
    "gateway_users.test_a_request_whose_client_leaves_still_counts_for_its_user_and_is_audited",
    "gateway_users.test_a_request_that_waits_or_trickles_ends_with_its_right",
    "gateway_users.test_writes_that_wait_for_one_quota_hold_up_no_other_user",
    "gateway_users.test_many_listings_at_once_need_less_than_512_mib",
    "gateway_users.test_an_unfinished_upload_ends_with_its_users_right",
    "gateway_users.test_one_user_never_has_all_connections",
    "gateway_users.test_one_user_whose_calls_wait_at_the_leader_holds_up_no_other",
    "gateway.test_a_gateway_keeps_no_node_and_no_cluster_from_ending",
    "gateway.test_a_thousand_readers_fetch_each_byte_once_and_a_hit_sends_nothing",
    "gateway_input.test_ten_thousand_idle_connections_lock_no_client_out",
    "gateway_users.test_a_quota_holds_also_for_unfinished_uploads",
    "guest.test_lost_puts_delay_a_delete_and_a_marker_by_a_minute_and_are_then_refused",
    "guest.test_a_silent_s3_is_named_by_commands_and_by_the_status",
    "guest.test_writers_of_a_full_node_get_enospc_in_time_while_s3_takes_nothing",
    "guest.test_a_down_without_s3_names_the_alternatives",
    "guest.test_an_object_of_5_tib_is_read_renamed_and_written",
    "guest.test_uploads_on_a_slow_link_are_sent_once",
    "other_servers.test_a_node_that_registers_while_s3_is_away_finds_the_form_of_etags_itself",
    "other_servers.test_an_idle_cluster_reads_its_owner_object_and_makes_no_version_of_it",
    "other_servers.test_dirty_ranges_are_rescued_on_a_server_without_part_copies",
    "lent.test_open_files_stay_readable_through_new_leaders_and_unlinks",
    "access.test_a_read_only_cluster_with_shards_survives_zero_nodes_and_restarts",
    "access.test_a_private_authority_is_trusted_if_the_bundle_names_it",
    "access.test_a_self_signed_certificate_is_trusted_if_it_is_in_the_bundle_and_names_the_server",
    "access.test_a_web_identity_gets_credentials_from_minio",
    "access.test_a_cluster_that_lost_the_bucket_does_not_take_it_when_the_owner_object_is_deleted",
    "access.test_new_objects_get_the_encryption_and_the_storage_class",
    "jobs.test_a_job_outlives_ctrl_z",
    "limits.test_all_servers_come_back_when_a_full_disk_has_space_again",
    "limits.test_dirty_data_brings_no_machine_beyond_the_maximum",
    "limits.test_dirty_data_brings_no_node_that_takes_the_metadatas_reserve",
    "locks.test_locks_outlive_leaders_and_end_with_their_mount",
    "jobs.test_a_job_ends_with_its_holder_and_not_with_a_worker",
    "operators.test_a_silent_s3_server_is_named_in_bounded_time",
    "operators.test_three_machines_as_the_operations_page_has_them",
    "page.test_a_directory_of_a_million_files_is_shown_page_by_page",
    "page.test_a_gateway_with_a_certificate_serves_the_page_over_tls",
    "page.test_a_script_of_another_site_gets_nothing_even_with_the_token",
    "page.test_the_page_fits_a_phone_and_works_by_keyboard_in_the_dark",
    "page.test_the_page_names_a_full_disk_a_wrong_clock_and_a_slow_disk",
    "page.test_the_page_names_a_refusal_of_s3_and_a_dead_node",
    "page.test_the_page_says_when_the_leader_changes_or_the_cluster_is_away_and_comes_back",
    "page.test_watching_starts_no_node_and_sends_nothing_to_s3",
    "pages.test_serve_a_model",
    "pages.test_the_guide",
    "pages.test_the_page_of_buckets",
    "pages.test_the_page_of_users",
    "pages.test_the_page_of_the_gateway",
    "pages.test_the_pages_to_look_things_up",
    "pages.test_train_with_checkpoints",
    "python.test_a_checkpoint_is_read_back_after_its_node_died",
    "python.test_a_loader_reads_small_files_in_workers",
    "python.test_a_model_is_loaded_with_safetensors",
    "python.test_a_shuffle_on_dask_brings_nodes_and_leaves_nothing_behind",
    "python.test_a_wheel_works_in_a_new_environment_without_rust",
    "python.test_it_works_with_the_smallest_key_beside_two_mounts_and_another_tool",
    "python.test_dask_datasets_and_a_later_python",
    "python.test_the_package_and_the_examples_have_strict_types",
    "partitions.test_members_that_do_not_reach_each_other_go_on_one_without_the_other",
    "partitions.test_random_cuts_lose_nothing_acked",
    "sizing.test_no_call_fails_while_the_cluster_is_resized",
    "memory.test_lost_memory_takes_only_files_of_its_jobs_along",
    "spills.test_a_dead_node_hangs_no_reader",
    "spills.test_a_full_node_spills_and_fails_no_write",
    "spills.test_a_writer_waits_while_s3_joins_the_parts_of_its_file",
    "stalls.test_a_stall_of_a_client_fails_none_of_its_calls",
    "stalls.test_a_stall_of_the_leader_ends_no_session",
    "stalls.test_down_gives_machines_back_though_the_leader_is_silent_at_its_end",
    "stalls.test_the_cluster_works_again_after_a_killed_down",
    "replicas.test_a_lost_device_takes_nothing_acked_along",
    "through.test_a_chmod_and_the_files_of_a_job_wait_for_no_store",
    "through.test_an_unlink_that_is_sent_again_still_waits_for_its_delete",
    "through.test_write_through_outlasts_a_leader_a_short_outage_and_the_cluster",
    "users.test_the_day_of_two_users_on_the_page_works_and_its_bill_is_right",
    "voters.test_kill9_and_pauses_of_the_leader_fail_no_call",
}
# The end of the name of a second run (`harness.also_delegated`). All of these are in the long form.
DELEGATED = ".delegated"
# If this many tests hang, all tests have the same problem.
MOST_HUNG = 3
# The exit code of a test that this machine can't run, as in Automake.
SKIPPED = 77


def tests():
    """All tests by name, in the order in which they run."""
    found = {}
    for name in MODULES:
        module = importlib.import_module(name)
        found.update({f"{name}.{n}": f for n, f in vars(module).items() if n.startswith("test_")})
    second = {name: test for name, test in found.items() if hasattr(test, "also_delegated")}
    return found | {name + DELEGATED: test for name, test in second.items()}


def form_of(name):
    if name.startswith("kubernetes."):
        return "kubernetes"
    is_long = name.split(".")[0] in LONG or name in LONG_TESTS or name.endswith(DELEGATED)
    return "long" if is_long else "short"


def run_one(name):
    """Runs a test in this process; the exit code says how it went."""
    # SIGTERM still removes mounts, servers and namespaces. SIGUSR1 prints where each thread is.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    faulthandler.register(signal.SIGUSR1, all_threads=True)
    started = time.monotonic()
    if name.split(".")[0] in ON_REAL_S3 and os.environ["EBB_E2E_S3"] != "ebb":
        os.environ["EBB_E2E_S3_ALWAYS"] = "1"
    harness.IS_DELEGATED_RUN = name.endswith(DELEGATED)
    try:
        try:
            said = tests()[name]()
            harness.check(
                harness.holders or not harness.IS_DELEGATED_RUN or "SKIPPED" in str(said),
                "the test has made no `harness.directory`",
            )
        except harness.Skipped as why:
            said = f"SKIPPED: {why}"
    except Exception as e:  # noqa: BLE001 -- every failure is reported
        print(f"FAIL {name} ({time.monotonic() - started:.1f} s): {e}", flush=True)
        if not isinstance(e, harness.Failure):
            traceback.print_exc()
        code = 1
    else:
        print(
            f"ok   {name} ({time.monotonic() - started:.1f} s){f': {said}' if said else ''}",
            flush=True,
        )
        code = SKIPPED if str(said).startswith("SKIPPED") else 0
    sys.stderr.flush()
    # Don't wait for threads that hang in a call after a failed test.
    os._exit(code)


running = set()
stopped = threading.Event()


def stop(*_):
    """Ends the running tests. Their threads clean up, and start no more tests."""
    stopped.set()
    for process in list(running):
        process.terminate()


def run(name, limit):
    """Runs a test in a process of its own, for at most `limit` seconds, and removes everything that
    it started. Returns the result and the output."""
    mark = harness.Mark()
    command = [sys.executable, __file__, "--ebb", harness.EBB, "--one", name]
    with tempfile.TemporaryFile("w+", errors="replace") as said:
        process = subprocess.Popen(
            command,
            # A later run of the test removes a cluster that a killed one has left.
            env={"KUBE_TEST_DIR": f"/var/tmp/ebb-{name[:30]}", **os.environ, **mark.env},
            start_new_session=True,
            stdout=said,
            stderr=said,
        )
        running.add(process)
        try:
            ended = {0: "ok", SKIPPED: "skipped"}.get(process.wait(limit), "failed")
        except subprocess.TimeoutExpired:
            print(
                f"FAIL {name}: it did not end within {limit} s. What stands where:",
                file=said,
                flush=True,
            )
            process.send_signal(signal.SIGUSR1)
            mark.describe(said)
            ended = "hung"
        finally:
            mark.sweep()
            process.wait()
            running.discard(process)
            network.sweep()
        said.seek(0)
        return ended, said.read()


def run_all(names, limit, jobs, begun_within):
    """Runs the tests, a few at a time, and returns the result of each. Tests that measure come
    last, one by one."""
    ended, one, last = [], threading.Lock(), time.monotonic() + begun_within

    def next_one(name):
        with one:
            if stopped.is_set() or ended.count("hung") >= MOST_HUNG:
                return
            if time.monotonic() > last:
                print(f"not today: {name}", flush=True)
                ended.append("left out")
                return
        how, said = run(name, limit)
        with one:
            ended.append(how)
            if how == "skipped" and (notes := os.environ.get("EBB_NOT_RUN")):
                with open(notes, "a") as file:
                    print(name, file=file)
            print(said, end="", flush=True)

    alone = [n for n in names if n.startswith(ALONE)]
    for some, at_once in [([n for n in names if n not in alone], jobs), (alone, 1)]:
        with ThreadPoolExecutor(at_once) as pool:
            list(pool.map(next_one, some))
    if ended.count("hung") >= MOST_HUNG:
        print(f"{MOST_HUNG} tests hung: the rest is not run")
    return ended


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ebb", default="ebb", help="the binary")
    parser.add_argument(
        "--only",
        default="",
        metavar="PART,…",
        help="tests whose name contains one of these; real-s3: those of ON_REAL_S3",
    )
    parser.add_argument(
        "--form", choices=["short", "long", "kubernetes"], help="only what this form has"
    )
    parser.add_argument(
        "--share",
        type=float,
        default=None,
        metavar="SECONDS",
        help="in another order each day, and no test begins after so many seconds",
    )
    parser.add_argument("--one", default="", help=argparse.SUPPRESS)
    parser.add_argument("--list", action="store_true", help="list the tests")
    parser.add_argument(
        "--soak",
        type=int,
        default=None,
        help="rounds of the kill tests, of lost devices and of cuts",
    )
    parser.add_argument(
        "--limit",
        type=float,
        default=None,
        help="seconds that a test may take (300, times the rounds of a soak, twice that beside others)",
    )
    parser.add_argument(
        "--s3",
        choices=buckets.PROGRAMS,
        default="minio" if buckets.is_installed("minio") else "ebb",
        help="the S3 server of tests that use a real one (minio, if installed)",
    )
    parser.add_argument("--jobs", type=int, default=1, help="tests that run at a time (1)")
    args = parser.parse_args()
    harness.EBB = os.path.abspath(shutil.which(args.ebb) or args.ebb)
    if args.one:
        return run_one(args.one)
    signal.signal(signal.SIGTERM, stop)
    signal.signal(signal.SIGINT, stop)
    os.environ["EBB_E2E_S3"] = args.s3
    if args.soak is not None:
        os.environ["EBB_SOAK"] = str(args.soak)
    limit = args.limit or 300.0 * max(1, args.soak or 1) * (1 if args.jobs == 1 else 2)

    def is_wanted(name):
        return any(
            name.split(".")[0] in ON_REAL_S3 if part == "real-s3" else part in name
            for part in args.only.split(",")
        )

    chosen = {n: f for n, f in tests().items() if is_wanted(n) and args.form in (None, form_of(n))}
    if args.list:
        for name, test in chosen.items():
            print(f"{name:50} {(test.__doc__ or '').strip().partition(chr(10))[0]}")
        return 0
    names = list(chosen)
    if args.share is not None:
        random.Random(time.strftime("%F")).shuffle(names)
    ended = run_all(
        names, limit, max(1, args.jobs), args.share if args.share is not None else float("inf")
    )
    passed, skipped, left_out = (ended.count(how) for how in ("ok", "skipped", "left out"))
    due = len(chosen) - skipped - left_out
    print(
        f"{passed} of {due} end-to-end tests passed"
        + (f", {skipped} can't run here" if skipped else "")
        + (f", {left_out} have another day" if left_out else "")
    )
    return 0 if passed == due else 1


if __name__ == "__main__":
    sys.exit(main())
