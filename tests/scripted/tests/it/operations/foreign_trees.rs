//! The objects of other tools: their keys that no path shows, and their bytes after a rename.

use super::client::Client;
use super::rig::{MINUTE, Rig, only_if, plan, plan_with_comparisons_after, run, wait_for};
use crate::common::SECOND;
use ebb_bucket::Operation::Copy;
use ebb_metaplane_protocol::FileKind;
use ebb_sim::os::now;
use ebb_sim::s3::FaultKind::{Delay, Hold};
use tokio::time::sleep;

const OLD: &[u8] = &[1; 50_000];

#[test]
fn a_folder_wins_over_an_empty_object_of_its_name() {
    for way in ["by name", "listed", "the folder comes later", "the object comes later"] {
        run(async move |rig| {
            let later = match way {
                "the folder comes later" => "set/d/1.jpg",
                "the object comes later" => "set/d",
                _ => "",
            };
            let put = |key: &str| rig.put(key, if key == "set/d" { "" } else { "data" });
            ["set/d", "set/d/1.jpg"].into_iter().filter(|key| *key != later).for_each(put);
            rig.start(plan_with_comparisons_after(1_000)).await;
            let m = rig.library().await;
            if way != "by name" {
                assert_eq!(m.names("set").await, ["d"]);
                m.stat("set/d").await;
            }
            if !later.is_empty() {
                put(later);
                sleep(3 * SECOND).await;
                m.names("set").await;
            }
            assert_eq!(m.stat("set/d").await.kind, FileKind::Directory, "{way}");
            m.expect("set/d/1.jpg", "data").await;
            rig.flush().await;
            assert!(rig.has("set/d", ""), "{way}: the empty object is deleted");
            assert_eq!(rig.status().await.unstored.hidden_keys.count, 0, "{way}");
        });
    }
}

#[test]
fn the_empty_object_beside_a_folder_goes_with_it() {
    for (path, is_renamed) in [("set/d", false), ("set/d", true), ("set", false), ("set", true)] {
        run(async move |rig| {
            rig.put("set/d", "");
            rig.put("set/d/1.jpg", "data");
            rig.start(plan()).await;
            let m = rig.library().await;
            match is_renamed {
                true => m.rename(path, "new").await,
                false => m.remove_tree(path).await,
            }
            rig.flush().await;
            assert_eq!(rig.keys("set/d"), [""; 0], "{path}, renamed: {is_renamed}");
            assert!(!m.exists("set/d").await);
        });
    }
}

#[test]
fn the_status_counts_the_keys_that_no_path_shows_until_they_are_gone() {
    run(async |rig| {
        let long = format!("set/{}", "n".repeat(274));
        let hidden = ["set//a", "set/file/below", &long];
        for key in ["set/file", "other/file", hidden[0]] {
            rig.put(key, "data");
        }
        rig.start(plan_with_comparisons_after(1_000)).await;
        let m = rig.library().await;
        let count_below = async |dir| {
            m.names(dir).await;
            m.fs.hidden_keys(m.stat(dir).await.inode).await.expect("a count").count
        };
        assert_eq!(count_below("set").await, 1);
        hidden[1..].iter().for_each(|key| rig.put(key, "data"));
        wait_for("the later keys", 10 * SECOND, async || count_below("set").await == 3).await;
        assert_eq!(count_below("other").await, 0);
        let shown = rig.status().await.unstored.hidden_keys;
        assert_eq!((shown.count, shown.example.as_deref()), (3, Some("set//")));
        hidden.iter().for_each(|key| rig.s3.delete(key));
        let is_gone = async || rig.status().await.unstored.hidden_keys.count == 0;
        wait_for("an end of the note", 2 * MINUTE, is_gone).await;
    });
}

async fn start_with_model(rig: &Rig, is_mount: bool) -> Client {
    rig.put("run/model", OLD);
    rig.start(plan()).await;
    let m = if is_mount { rig.mount().await } else { rig.library().await };
    m.names("run").await;
    m
}

#[test]
fn a_renamed_file_keeps_its_bytes_if_another_tool_writes_its_old_key() {
    for (is_mount, must_wait) in [(false, false), (true, false), (false, true)] {
        run(async move |rig| {
            let m = start_with_model(rig, is_mount).await;
            if must_wait {
                rig.choose_faults(|r| {
                    only_if(r.operation.is_mutation() && r.key == "run/shard", Hold)
                });
            }
            m.write("run/shard", OLD).await;
            m.rename("run/model", "run/model.old").await;
            m.sync().await;
            assert!(!(must_wait && rig.has("run/model.old", OLD)), "it has overtaken the shard");
            rig.put("run/model", "new");
            rig.serve_all();
            rig.flush().await;
            assert!(rig.has("run/model.old", OLD) && rig.has("run/model", "new"));
        });
    }
}

#[test]
fn a_rename_waits_five_seconds_at_most_and_only_for_another_tools_object() {
    run(async |rig| {
        let m = start_with_model(rig, false).await;
        m.write("run/own", OLD).await;
        rig.flush().await;
        rig.choose_faults(|r| only_if(r.operation == Copy, Delay { ms: 8_000 }));
        for (path, seconds) in [("run/model", 5), ("run/own", 0)] {
            let began = now();
            m.rename(path, &format!("{path}.old")).await;
            assert_eq!((now() - began).as_secs(), seconds, "{path}");
        }
        wait_for("the copy", 5 * SECOND, async || rig.has("run/model.old", OLD)).await;
    });
}

#[test]
fn the_objects_of_another_tools_directory_are_copied_at_once_after_its_rename() {
    run(async |rig| {
        let names = Vec::from_iter((0..5).map(|number| format!("below/{number}")));
        names.iter().for_each(|name| rig.put(&format!("run/new/{name}"), OLD));
        let m = start_with_model(rig, false).await;
        m.rename("run/new", "run/old").await;
        let are_copied = async || names.iter().all(|name| rig.has(&format!("run/old/{name}"), OLD));
        wait_for("the copies", 2 * SECOND, are_copied).await;
    });
}
