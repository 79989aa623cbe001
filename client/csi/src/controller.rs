//! The CSI `Controller` service: creates an Ebbtide volume for each PersistentVolumeClaim (PVC),
//! with the PVC's capacity as the quota. The volume's path is its CSI id, so the driver has no
//! state.
//!
//! **R213** A claim whose class names no `path` gets a shard by the hash of its name. Its folder is
//! that shard's first among `volumes`, `volumes-1`, `volumes-2` and so on. *Prevents*: All claims
//! are in one top-level folder, and so in one shard. A repeated request makes a second volume.
//! *Checked by*: `claims_spread_over_all_shards_with_one_folder_in_each`.

use crate::cluster::{ClusterClient, to_grpc_status};
use crate::grpc::{Result, VolumePathLocks, require_field};
use crate::messages::{
    CapacityRange, ConfirmedCapabilities, CreateVolume, CreateVolumeResponse, DeleteVolume,
    ExpandVolumeRequest, ExpandVolumeResponse, ValidateCapabilitiesRequest,
    ValidateCapabilitiesResponse, Volume,
};
use crate::rights;
use crate::settings::{self, MountOptions};
use ebb_client::{ClientError, FileOwner, FileSystem, InodeId, SetXattrCondition};
use ebb_metaplane_protocol::FsError;
use ebb_metaplane_protocol::shards::shard_of_root_dir_entry;
use ebb_metaplane_protocol::user_table::{QuotaLimits, UserTableChange, VolumeStatus};
use ebb_metaplane_protocol::xattr::{DURABILITY_XATTR, REPLICAS_XATTR};
use tonic::Status;

/// Maximum length in bytes of a volume's name. A longer name is replaced by its hash. The reason is
/// that CSI allows at most 128 bytes for the volume id, which is the whole path
/// `FOLDER/NAMESPACE/NAME`.
const VOLUME_NAME_BYTES_MAX: usize = 48;

pub(crate) struct CsiControllerService {
    cluster: ClusterClient,
    path_locks: VolumePathLocks,
}

/// Returns the volume quota in bytes for the capacity that a PVC requests. `u64::MAX` means no
/// quota.
fn quota_bytes_for_capacity(range: &CapacityRange) -> Result<u64> {
    match (u64::try_from(range.required_bytes), u64::try_from(range.limit_bytes)) {
        (Ok(0), Ok(0)) => Ok(u64::MAX),
        (Ok(0), Ok(most)) => Ok(most),
        (Ok(least), Ok(most)) if most == 0 || least <= most => Ok(least),
        _ => Err(Status::invalid_argument("the range of the capacity is empty")),
    }
}

/// Converts a quota in bytes to the capacity that CSI reports. No quota becomes 0, which means
/// unknown in CSI.
fn capacity_bytes_for_quota(quota: u64) -> i64 {
    i64::try_from(quota).unwrap_or(0)
}

/// Returns the top-level folder for a volume whose storage class names none (PROTOCOL R213).
///
/// A top-level folder belongs to one metadata shard. So the volume's name chooses a shard, and the
/// volume goes into that shard's first folder among `volumes`, `volumes-1`, `volumes-2` and so on.
fn default_folder(volume_name: &str, shard_count: u8) -> String {
    let shard_of = |name: &str| shard_of_root_dir_entry(name.as_bytes(), shard_count);
    let (shard, mut folder, mut number) = (shard_of(volume_name), "volumes".to_owned(), 0);
    while shard_of(&folder) != shard {
        number += 1;
        folder = format!("volumes-{number}");
    }
    folder
}

impl CsiControllerService {
    pub(crate) fn new(cluster: ClusterClient) -> Self {
        Self { cluster, path_locks: VolumePathLocks::default() }
    }

    /// The volume with this id, if this driver has created it. Such a volume is recognised by its
    /// owner's name, which begins with `@`.
    async fn find_provisioned_volume(&self, id: &str) -> Result<Option<VolumeStatus>> {
        let is_claimed = |v: &VolumeStatus| v.owner.as_ref().is_some_and(|o| o.starts_with('@'));
        Ok(self.cluster.fetch_volumes().await?.into_iter().find(|v| v.path == id && is_claimed(v)))
    }

    async fn require_provisioned_volume(&self, id: &str) -> Result<VolumeStatus> {
        self.find_provisioned_volume(id)
            .await?
            .ok_or_else(|| Status::not_found(format!("no claim has made /{id}")))
    }

    pub(crate) async fn create_volume(
        &self,
        request: CreateVolume,
    ) -> Result<CreateVolumeResponse> {
        let CreateVolume { name, capacity: range, capabilities, parameters, content_source } =
            request;
        require_field("name", &name)?;
        if capabilities.is_empty() || content_source.is_some() {
            return Err(Status::invalid_argument(
                "a new volume needs capabilities, and has no source",
            ));
        }
        capabilities.iter().try_for_each(|c| MountOptions::from_capability(c).map(drop))?;
        let [folder, replicas, durability, keep] = settings::extract_known_settings(
            "parameter",
            &parameters,
            ["path", "replicas", "durability", "keep"],
        )?;
        let is_kept = settings::parse_keep(keep)?;
        let namespace = settings::kubernetes_injected_parameter(&parameters, "pvc/namespace")
            .unwrap_or_default();
        require_field("namespace: start the provisioner with --extra-create-metadata", namespace)?;
        let is_plain = name.len() <= VOLUME_NAME_BYTES_MAX
            && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
        let name = if is_plain { name } else { settings::short_sha256_hex(&name) };
        let folder = match folder {
            Some(folder) => settings::validate_folder_path(folder)?.to_owned(),
            None => default_folder(&name, self.cluster.fetch_shard_count().await?),
        };
        let path = format!("{folder}/{namespace}/{name}");
        let bytes = quota_bytes_for_capacity(&range.unwrap_or_default())?;

        let _guard = self.path_locks.try_lock(&path)?;
        let found = self.find_provisioned_volume(&path).await?;
        if found.as_ref().is_some_and(|found| found.limits.bytes != bytes) {
            return Err(Status::already_exists(format!("/{path} exists with another capacity")));
        }
        if found.is_none() {
            let (owner, limits) = (
                rights::owner_user_of_namespace(namespace),
                QuotaLimits { bytes, ..QuotaLimits::default() },
            );
            self.cluster.add_user_if_missing(&owner).await?;
            let change =
                UserTableChange::CreateVolume { path: path.clone(), owner: Some(owner), limits };
            self.cluster.change_user_table(change).await?;
        }
        let session = self.cluster.open_session().await?;
        let mut made = create_volume_directory(
            &session.0,
            &path,
            [(REPLICAS_XATTR, replicas), (DURABILITY_XATTR, durability)],
        )
        .await;
        if made.is_ok() && is_kept {
            made = session.0.set_path_kept(path.as_bytes(), true).await.map(drop);
        }
        if let Err(e) = made.map_err(to_grpc_status) {
            // After `InvalidArgument` the CSI provisioner doesn't retry, and forgets the volume. So
            // remove the half-created volume now.
            if e.code() == tonic::Code::InvalidArgument && found.is_none() {
                self.remove_volume_and_files(&session.0, &path).await?;
            }
            return Err(e);
        }
        let context =
            [(rights::PV_ATTRIBUTE_ALLOWED_NAMESPACES.to_owned(), namespace.to_owned())].into();
        let volume =
            Volume { capacity_bytes: capacity_bytes_for_quota(bytes), volume_id: path, context };
        Ok(CreateVolumeResponse { volume: Some(volume) })
    }

    pub(crate) async fn delete_volume(&self, request: DeleteVolume) -> Result<()> {
        let id = require_field("volume", &request.volume_id)?;
        let _guard = self.path_locks.try_lock(id)?;
        match self.find_provisioned_volume(id).await? {
            Some(_) => {
                self.remove_volume_and_files(&self.cluster.open_session().await?.0, id).await
            }
            None => Ok(()),
        }
    }

    /// Deletes a volume. Its files are removed first, so that a call that is repeated after a
    /// failure still finds the volume.
    async fn remove_volume_and_files(&self, fs: &FileSystem, path: &str) -> Result<()> {
        remove_tree(fs, path).await?;
        self.cluster.change_user_table(UserTableChange::DeleteVolume(path.to_owned())).await?;
        remove_tree(fs, path).await
    }

    pub(crate) async fn expand_volume(
        &self,
        request: ExpandVolumeRequest,
    ) -> Result<ExpandVolumeResponse> {
        let id = require_field("volume", &request.volume_id)?;
        let range = request.capacity.ok_or_else(|| Status::invalid_argument("no capacity"))?;
        let _guard = self.path_locks.try_lock(id)?;
        let bytes = quota_bytes_for_capacity(&range)?
            .max(self.require_provisioned_volume(id).await?.limits.bytes);
        let change =
            UserTableChange::Limit { path: id.to_owned(), bytes: Some(bytes), names: None };
        self.cluster.change_user_table(change).await?;
        Ok(ExpandVolumeResponse {
            capacity_bytes: capacity_bytes_for_quota(bytes).max(range.required_bytes),
        })
    }

    pub(crate) async fn validate_volume_capabilities(
        &self,
        request: ValidateCapabilitiesRequest,
    ) -> Result<ValidateCapabilitiesResponse> {
        let (id, capabilities) =
            (require_field("volume", &request.volume_id)?, request.capabilities);
        if capabilities.is_empty() {
            return Err(Status::invalid_argument("the request has no capabilities"));
        }
        self.require_provisioned_volume(id).await?;
        Ok(match capabilities.iter().find_map(|c| MountOptions::from_capability(c).err()) {
            Some(why) => {
                ValidateCapabilitiesResponse { confirmed: None, message: why.message().to_owned() }
            }
            None => ValidateCapabilitiesResponse {
                confirmed: Some(ConfirmedCapabilities { capabilities }),
                message: String::new(),
            },
        })
    }
}

/// Creates a volume's directory, writable for any uid of a pod, and sets its extended attributes.
async fn create_volume_directory(
    fs: &FileSystem,
    path: &str,
    attributes: [(&[u8], Option<&str>); 2],
) -> std::result::Result<(), ClientError> {
    let (mut dir, names) = (InodeId::ROOT, Vec::from_iter(path.split('/')));
    for (at, name) in names.iter().enumerate() {
        let mode = if at + 1 == names.len() { 0o777 } else { 0o755 };
        dir = match fs.mkdir(dir, name.as_bytes(), mode, FileOwner::default()).await {
            Err(ClientError::Fs(FsError::Exists)) => fs.lookup(dir, name.as_bytes()).await?.inode,
            made => made?.inode,
        };
    }
    for (name, value) in attributes {
        if let Some(value) = value {
            fs.set_xattr(dir, name, value.as_bytes(), SetXattrCondition::Any).await?;
        }
    }
    Ok(())
}

/// Removes the directory tree at `path`. While the cluster's user table lists `path` as a volume,
/// the top directory itself can't be removed (`Busy`). In that case the directory is only emptied,
/// which is no error.
async fn remove_tree(fs: &FileSystem, path: &str) -> Result<()> {
    let removed = match fs.resolve_parent(path.as_bytes()).await {
        Ok((parent, name)) => fs.remove_tree(parent.inode, &name).await,
        Err(e) => Err(e),
    };
    match removed {
        Err(ClientError::Fs(FsError::NotFound | FsError::Busy)) => Ok(()),
        removed => removed.map_err(to_grpc_status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn claims_spread_over_all_shards_with_one_folder_in_each() {
        assert_eq!(default_folder("pvc-1", 1), "volumes");
        for shard_count in [2, 3, 8, 64] {
            let mut claims_by_folder = BTreeMap::new();
            for claim in 0..u32::from(shard_count) * 40 {
                let folder = default_folder(&format!("pvc-{claim}"), shard_count);
                *claims_by_folder.entry(folder).or_insert(0) += 1;
            }
            let shard_of = |name: &String| shard_of_root_dir_entry(name.as_bytes(), shard_count);
            let mut shards = Vec::from_iter(claims_by_folder.keys().map(shard_of));
            shards.sort_unstable();
            assert_eq!(shards, Vec::from_iter(0..shard_count));
            assert!(
                claims_by_folder.values().all(|n| (15..70).contains(n)),
                "{claims_by_folder:?}"
            );
        }
    }
}
