//! Maps a pod to an Ebbtide user, and checks which volumes the pod may use
//! (docs/change/PROTOCOL.md, R140).
//!
//! A pod is the user `SERVICE-ACCOUNT@NAMESPACE`. The user `@NAMESPACE` owns the volumes that were
//! created for a Kubernetes namespace's claims. If a PersistentVolume lists namespaces, only pods
//! of these namespaces may use the volume. If it lists none, a pod may use the volume only if the
//! pod's user owns it, or it is shared with that user. Only administrators can change the list, and
//! only they and the volume's owner can change the shares.

use crate::cluster::{ClusterAdminClient, to_grpc_status};
use crate::grpc::Result;
use crate::messages::StringMap;
use crate::settings::{self, kubernetes_injected_parameter, short_sha256_hex};
use ebb_client::FileKind;
use ebb_dataplane_protocol::token::USER_NAME_BYTES_MAX;
use ebb_metaplane_protocol::user_table::{
    AccessRight, QuotaLimits, UserTableChange, is_path_within,
};
use tonic::Status;

/// The name of the PersistentVolume attribute that lists the Kubernetes namespaces whose pods may
/// use the volume.
pub(crate) const PV_ATTRIBUTE_ALLOWED_NAMESPACES: &str = "namespaces";

/// Returns the name of the Ebbtide user who owns the volumes of a Kubernetes namespace.
pub(crate) fn owner_user_of_namespace(namespace: &str) -> String {
    format!("@{namespace}")
}

/// The user name for the pod in the kubelet's request. An overlong namespace or account name is
/// shortened, and ends in its digest.
pub(crate) fn user_name_of_pod(context: &StringMap) -> Option<String> {
    let short = |name: &str, most: usize| match name.len() <= most {
        true => Some(name.to_owned()),
        false => Some(format!("{}_{}", name.get(..most - 21)?, &short_sha256_hex(name)[..20])),
    };
    let namespace = short(kubernetes_injected_parameter(context, "pod.namespace")?, 40)?;
    let account = short(
        kubernetes_injected_parameter(context, "serviceAccount.name")?,
        USER_NAME_BYTES_MAX - 1 - namespace.len(),
    )?;
    Some(format!("{account}@{namespace}"))
}

/// The result of a pod's successful access check: the Ebbtide user that the pod acts as, and the
/// volume and directory to mount.
pub(crate) struct PodVolumeAccess {
    pub(crate) user: String,
    /// The path of the Ebbtide volume to which the mount's token is restricted.
    pub(crate) volume_path: String,
    /// The directory that the pod sees: the volume's top directory, or a directory below it.
    pub(crate) mounted_dir_path: String,
    /// The paths, from the file system's root, to fetch into the machine's local cache.
    pub(crate) warm_paths: Vec<String>,
}

/// Checks that a pod may use a Kubernetes PersistentVolume (PV), which names a directory in the
/// file system.
///
/// If the PV allows the pod's namespace, the pod's Ebbtide user gets the `needed` right if it lacks
/// that right. Ebbtide keeps rights only for directories that are registered as Ebbtide volumes. So
/// the PV's directory is first registered, unless it is inside an Ebbtide volume already.
pub(crate) async fn authorize_pod(
    cluster: &ClusterAdminClient,
    id: &str,
    context: &StringMap,
    needed: AccessRight,
) -> Result<PodVolumeAccess> {
    let [path, namespaces, warm, keep] = settings::extract_known_settings(
        "attribute of a volume",
        context,
        ["path", PV_ATTRIBUTE_ALLOWED_NAMESPACES, "warm", "keep"],
    )?;
    // The controller applies this attribute, and ignores a malformed one.
    settings::parse_keep(keep)?;
    let folder = settings::validate_folder_path(path.unwrap_or(id))?.to_owned();
    let warm_paths = settings::parse_warm_paths(&folder, warm.unwrap_or_default())?;
    let found =
        cluster.fetch_volumes().await?.into_iter().find(|v| is_path_within(&folder, &v.path));
    let owner = found.as_ref().and_then(|volume| volume.owner.clone());
    // Without a pod in the request, act as the volume's owner. The kubelet always names a pod, so
    // this concerns only other callers, such as the test suite csi-sanity.
    let user = user_name_of_pod(context).or(owner.clone());
    let user =
        user.ok_or_else(|| Status::not_found(format!("/{folder} is no volume with an owner")))?;
    let shared = found.iter().flat_map(|v| &v.shares).find(|(name, _)| *name == user);
    let has =
        if owner.as_ref() == Some(&user) { Some(AccessRight::Write) } else { shared.map(|s| s.1) };
    let volume = found.as_ref().map_or(&folder, |volume| &volume.path).clone();
    let namespace = kubernetes_injected_parameter(context, "pod.namespace");
    match (namespaces, namespace) {
        (Some(list), Some(own)) if list.split(',').all(|one| ![own, "*"].contains(&one.trim())) => {
            return Err(Status::permission_denied(format!(
                "{user} may not use /{folder}: the PersistentVolume is for the namespaces {list}"
            )));
        }
        _ if has >= Some(needed) => {
            cluster.add_user_if_missing(&user).await?;
            return Ok(PodVolumeAccess {
                user,
                volume_path: volume,
                mounted_dir_path: folder,
                warm_paths,
            });
        }
        (Some(_), Some(_)) => {}
        _ => {
            let (what, flag) =
                if needed == AccessRight::Write { ("write", " --write") } else { ("read", "") };
            return Err(Status::permission_denied(format!(
                "{user} may not {what} /{folder}: name its namespace in the PersistentVolume's \
                 attribute `{PV_ATTRIBUTE_ALLOWED_NAMESPACES}`, or run `ebb volume share /{volume} {user}{flag}`"
            )));
        }
    }
    let session = cluster.open_session(None).await?;
    match session.0.resolve(folder.as_bytes()).await.map_err(to_grpc_status) {
        Ok(attr) if attr.kind == FileKind::Directory => {}
        Err(e) if e.code() != tonic::Code::NotFound => return Err(e),
        _ => return Err(Status::not_found(format!("the bucket has no folder /{folder}"))),
    }
    cluster.add_user_if_missing(&user).await?;
    let path = volume.clone();
    if found.is_none() {
        let (path, limits) = (path.clone(), QuotaLimits::default());
        let made = cluster
            .change_user_table(UserTableChange::CreateVolume { path, owner: None, limits })
            .await;
        made.map_err(|e| match e.code() {
            tonic::Code::InvalidArgument => Status::failed_precondition(format!(
                "{}. `ebb volume remove` makes the inner one an ordinary folder, unless a claim has it",
                e.message()
            )),
            _ => e,
        })?;
    }
    cluster
        .change_user_table(UserTableChange::Share { path, user: user.clone(), right: Some(needed) })
        .await?;
    Ok(PodVolumeAccess { user, volume_path: volume, mounted_dir_path: folder, warm_paths })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::token::is_user_name;

    #[test]
    fn long_names_of_accounts_are_different_users() {
        let of = |account: &str, namespace: &str| {
            let entries = [("serviceAccount.name", account), ("pod.namespace", namespace)];
            let entry =
                |(name, value): (&str, &str)| (format!("csi.storage.k8s.io/{name}"), value.into());
            user_name_of_pod(&entries.map(entry).into()).expect("a pod")
        };
        assert_eq!(of("default", "team"), "default@team");
        let long = "a".repeat(253);
        assert!(is_user_name(&of(&long, "one")) && of(&long, "one") != of(&long[1..], "one"));
        assert!(is_user_name(&of(&long, &long[..63])) && of(&long, "one").ends_with("@one"));
    }
}
