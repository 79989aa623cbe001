//! The SOURCE of `ebb mount SOURCE DIR` and of a line in fstab: a cluster, and perhaps one of its
//! directories.

use ebb_cli::exit::CliError;
use ebb_values::expand_home;
use std::path::PathBuf;

/// The cluster that a SOURCE names.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) enum SourceCluster {
    /// `ebb:/PATH`, or no SOURCE: the cluster that each other command would use.
    #[default]
    Default,
    /// `HOST:PORT[,…]`: its metadata servers.
    Addresses(String),
    /// Its directory on this machine.
    Local(PathBuf),
}

/// A parsed SOURCE: `CLUSTER[:/PATH]`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct MountSource {
    pub(crate) cluster: SourceCluster,
    /// The directory to mount, as `/a/b`. `None`: the cluster's root.
    pub(crate) subdirectory: Option<String>,
}

impl MountSource {
    pub(crate) fn parse(text: &str) -> Result<Self, CliError> {
        let refuse = |why: String| Err(CliError::usage(format!("{text}: {why}")));
        let is_scheme = |word: &str| word != "ebb" && word.chars().all(char::is_alphanumeric);
        if text.split_once("://").is_some_and(|(word, _)| !word.is_empty() && is_scheme(word)) {
            return refuse(format!(
                "a mount connects to a cluster, not to a bucket. Start one cluster with `ebb up \
                 --bucket {text} --detach`. Then mount it here with `ebb mount DIR`, and in fstab \
                 or on other machines as HOST:PORT or HOST:PORT:/SUBDIRECTORY"
            ));
        }
        // The path of a cluster's directory may itself have a colon before a slash.
        let is_local = || expand_home(text).is_dir();
        let (cluster, path) = text.split_once(":/").filter(|_| !is_local()).unwrap_or((text, ""));
        if let Some((address, path)) = split_after_port(cluster).filter(|_| !is_local()) {
            return refuse(format!("to mount a subdirectory, write {address}:/{path}"));
        }
        if let Some(path) = cluster
            .strip_prefix("ebb:")
            .filter(|rest| !rest.starts_with(|c: char| c.is_ascii_digit()))
        {
            return refuse(format!("to mount a subdirectory, write ebb:/{path}"));
        }
        let names = Vec::from_iter(path.split('/').filter(|name| !["", "."].contains(name)));
        if names.contains(&"..") {
            return refuse("write the subdirectory's path without `..`".to_owned());
        }
        let cluster = match cluster {
            "" | "ebb" if cluster != text => SourceCluster::Default,
            dir if dir.contains('/') || [".", "..", "~"].contains(&dir) => {
                SourceCluster::Local(expand_home(dir))
            }
            addresses => SourceCluster::Addresses(addresses.to_owned()),
        };
        let subdirectory = (!names.is_empty()).then(|| format!("/{}", names.join("/")));
        Ok(Self { cluster, subdirectory })
    }
}

/// Splits the mistakes `HOST:PORT/PATH` and `HOST:PORT:PATH` into the addresses and the path.
fn split_after_port(text: &str) -> Option<(&str, &str)> {
    let is_port = |port: &str| port.parse::<u16>().is_ok();
    let ends_with_port = |text: &str| text.rsplit_once(':').is_some_and(|(_, port)| is_port(port));
    let halves = text.split_once('/');
    let halves = halves.or_else(|| text.rsplit_once(':').filter(|(_, last)| !is_port(last)));
    halves.filter(|(addresses, _)| ends_with_port(addresses))
}

#[cfg(test)]
mod tests {
    use super::SourceCluster::{Addresses, Default, Local};
    use super::*;

    #[test]
    fn a_source_has_a_cluster_and_perhaps_a_subdirectory() {
        for (text, cluster, subdirectory) in [
            ("a:1,b:2", Addresses("a:1,b:2".into()), None),
            ("a:1,b:2:/", Addresses("a:1,b:2".into()), None),
            ("a:1,b:2://x/./y:/z/", Addresses("a:1,b:2".into()), Some("/x/y:/z")),
            ("[1:2::a]:1,[::1]:2:/x", Addresses("[1:2::a]:1,[::1]:2".into()), Some("/x")),
            ("1:2::a:7400", Addresses("1:2::a:7400".into()), None),
            ("/srv/a:1/ebb", Local("/srv/a:1/ebb".into()), None),
            ("./ebb:/x y", Local("./ebb".into()), Some("/x y")),
            ("ebb:/x", Default, Some("/x")),
            ("ebb://x", Default, Some("/x")),
            (":/x", Default, Some("/x")),
        ] {
            let expected = MountSource { cluster, subdirectory: subdirectory.map(str::to_owned) };
            assert_eq!(MountSource::parse(text).expect(text), expected, "{text}");
        }
    }

    #[test]
    fn a_wrong_source_gets_advice() {
        for (text, advice) in [
            ("s3://bucket/prefix/", "`ebb up --bucket s3://bucket/prefix/ --detach`"),
            ("gs://bucket", "not to a bucket"),
            ("a:1,b:2/x/y", "write a:1,b:2:/x/y"),
            ("ebb:x/y", "write ebb:/x/y"),
            ("a:1/2024", "write a:1:/2024"),
            ("[::1]:2:x", "write [::1]:2:/x"),
            ("a:1:/x/../y", "without `..`"),
        ] {
            let error = MountSource::parse(text).expect_err(text).to_string();
            assert!(error.contains(advice), "{error}");
        }
    }
}
