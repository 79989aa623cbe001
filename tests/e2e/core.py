"""The end-to-end tests of the core, which `scripts/test` runs. All other tests of the short form
belong to `scripts/test integrations`.

The core has a test of each way in and of each kind of fault. Its processor time has a budget
(CONTRIBUTING.md), so a new test here displaces an old one.
"""

import re
from pathlib import Path

from harness import check

TESTS = [
    # Cut links, and lost or full disks.
    "partitions.test_data_that_only_a_cut_off_node_has_waits_and_nothing_old_is_served",
    "lost_nodes.test_data_that_only_a_lost_node_had_waits_until_it_is_given_up",
    "full.test_a_full_disk_of_the_metadata_refuses_new_names_and_nothing_else",
    "bad_input.test_fsck_finds_damaged_blocks_on_a_device",
    # Killed servers, and a killed command.
    "kills.test_kill9_of_each_server_loses_nothing_acked",
    "kills.test_fsynced_data_survives_a_kill_of_all_processes",
    "transfers.test_warm_waits_through_a_change_of_leader",
    "cycle.test_a_killed_down_does_not_make_a_later_stop_delete_dirty_data",
    # Killed, paused and interrupted clients.
    "supervisor.test_open_things_outlive_the_server_and_others_wait_for_nothing",
    "supervisor.test_lost_writes_are_reported_if_the_journal_has_failed",
    "leases.test_a_mount_that_stands_still_holds_up_others_for_a_second",
    "signals.test_an_interrupted_change_is_never_made_later",
    "kernel_requests.test_a_short_read_that_a_write_overtakes_has_no_zeros",
    # A bucket that refuses or damages requests, and other writers in it.
    "guest.test_a_flush_that_cannot_go_on_ends_with_the_reason",
    "transfers.test_parts_carry_a_crc_in_place_of_an_md5_and_a_damaged_part_is_sent_again",
    "outside.test_a_conflict_ends_as_two_files",
    "outside.test_an_open_file_whose_object_is_replaced_gets_estale_and_never_the_new_bytes",
    # Attackers.
    "bad_input.test_unauthenticated_peers_change_nothing",
    "encryption.test_a_relay_that_replays_a_command_changes_nothing",
    "gateway_users.test_a_token_reaches_only_its_volumes",
    # The library, the gateway and the command line.
    "jobs.test_the_librarys_example_sorts_with_worker_processes",
    "gateway.test_objects_are_the_files_of_a_mount_at_once_and_both_ways",
    "gateway_input.test_a_bad_request_is_refused_and_changes_nothing",
    "cycle.test_cp_copies_both_ways",
    # The mount.
    "queued_files.test_each_size_at_a_limit_is_whole_for_another_mount",
    "leases.test_open_files_and_mappings_show_the_changes_of_another_mount",
    # The mount, on the shared cluster.
    "semantics.test_everyday_calls",
    "semantics.test_two_mounts_are_close_to_open_consistent",
    "semantics.test_a_tmpfile_in_a_set_group_id_directory_has_its_group",
    "semantics.test_differences_from_posix_are_as_documented",
    "semantics.test_inotify_reports_only_the_changes_through_its_own_mount",
    "locks.test_ranges_are_as_posix_has_them",
    "locks.test_a_childs_copy_of_a_closed_descriptor_ends_no_later_lock",
    "endings.test_no_lock_is_shown_after_its_close",
    "xattrs.test_calls_answer_as_linux_says",
    "kernel_requests.test_a_reader_and_a_mapping_see_each_write_to_a_new_write_only_file",
    "kernel_requests.test_a_slow_reader_gets_no_error_after_the_truncate_of_another_mount",
    "leases.test_a_mount_can_at_once_use_directories_that_another_moved_or_filled",
    # Checks that need no cluster.
    "pages.test_each_command_and_option_in_the_pages_exists",
    "core.test_each_test_belongs_to_exactly_one_form",
]


def test_each_test_belongs_to_exactly_one_form():
    """scripts/lib/rust_tests checks the same for the tests in Rust."""
    import run

    files = Path(__file__).parent.glob("*.py")
    modules = {f.stem for f in files if re.search(r"^def test_", f.read_text(), re.M)} - {"run"}
    check(modules <= {*run.MODULES}, f"run.py lacks the modules {modules - {*run.MODULES}}")
    tests = run.tests_of(*run.MODULES)
    check({*TESTS} <= {*tests}, f"the core names tests that don't exist: { ({*TESTS} - {*tests}) }")
    for name, test in tests.items():
        claims = [name in TESTS, hasattr(test, "slow"), hasattr(test, "large")]
        check(sum(claims) <= 1, f"{name} is in more than one of the core, `@slow` and `@large`")
    return f"{len(tests)} tests"
