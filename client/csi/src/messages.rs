//! The messages of the Container Storage Interface 1.12, with the fields that this driver uses. The
//! numbers are those of the specification's `csi.proto`. Protocol Buffers skip all other fields.

use std::collections::HashMap;

pub(crate) type StringMap = HashMap<String, String>;

macro_rules! messages {
    ($($(#[$doc:meta])* $name:ident { $($field:ident: $type:ty = ($($how:tt)*),)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, PartialEq, prost::Message)]
        pub(crate) struct $name {
            $(#[prost($($how)*)] pub(crate) $field: $type,)*
        }
    )*};
}

messages! {
    PluginInfo {
        name: String = (string, tag = "1"),
        vendor_version: String = (string, tag = "2"),
    }
    /// The reply to `GetPluginCapabilities`, `ControllerGetCapabilities` and `NodeGetCapabilities`.
    Capabilities {
        all: Vec<Capability> = (message, repeated, tag = "1"),
    }
    /// One capability of the driver. This is a protobuf `oneof`: exactly one field is set.
    Capability {
        service: Option<EnumMessage> = (message, optional, tag = "1"),
        expansion: Option<EnumMessage> = (message, optional, tag = "2"),
    }
    /// A protobuf message whose only field is an enum value. CSI defines several messages of this
    /// shape, such as a capability's type and a volume's access mode. They have the same encoding,
    /// so this one type is used for all of them.
    EnumMessage {
        number: i32 = (int32, tag = "1"),
    }
    VolumeCapability {
        mount: Option<MountVolume> = (message, optional, tag = "2"),
        access_mode: Option<EnumMessage> = (message, optional, tag = "3"),
    }
    MountVolume {
        fs_type: String = (string, tag = "1"),
        mount_flags: Vec<String> = (string, repeated, tag = "2"),
        volume_mount_group: String = (string, tag = "3"),
    }
    CapacityRange {
        required_bytes: i64 = (int64, tag = "1"),
        limit_bytes: i64 = (int64, tag = "2"),
    }
    CreateVolume {
        name: String = (string, tag = "1"),
        capacity: Option<CapacityRange> = (message, optional, tag = "2"),
        capabilities: Vec<VolumeCapability> = (message, repeated, tag = "3"),
        parameters: StringMap = (map = "string, string", tag = "4"),
        content_source: Option<Vec<u8>> = (bytes = "vec", optional, tag = "6"),
    }
    CreateVolumeResponse {
        volume: Option<Volume> = (message, optional, tag = "1"),
    }
    Volume {
        capacity_bytes: i64 = (int64, tag = "1"),
        volume_id: String = (string, tag = "2"),
        context: StringMap = (map = "string, string", tag = "3"),
    }
    DeleteVolume {
        volume_id: String = (string, tag = "1"),
    }
    ValidateCapabilitiesRequest {
        volume_id: String = (string, tag = "1"),
        capabilities: Vec<VolumeCapability> = (message, repeated, tag = "3"),
    }
    ValidateCapabilitiesResponse {
        confirmed: Option<ConfirmedCapabilities> = (message, optional, tag = "1"),
        message: String = (string, tag = "2"),
    }
    ConfirmedCapabilities {
        capabilities: Vec<VolumeCapability> = (message, repeated, tag = "2"),
    }
    ExpandVolumeRequest {
        volume_id: String = (string, tag = "1"),
        capacity: Option<CapacityRange> = (message, optional, tag = "2"),
    }
    ExpandVolumeResponse {
        capacity_bytes: i64 = (int64, tag = "1"),
    }
    NodeInfo {
        node_id: String = (string, tag = "1"),
    }
    PublishVolumeRequest {
        volume_id: String = (string, tag = "1"),
        target_path: String = (string, tag = "4"),
        capability: Option<VolumeCapability> = (message, optional, tag = "5"),
        readonly: bool = (bool, tag = "6"),
        context: StringMap = (map = "string, string", tag = "8"),
    }
    /// The request of NodeUnpublishVolume and of NodeGetVolumeStats.
    PublishedVolumeRequest {
        volume_id: String = (string, tag = "1"),
        target_path: String = (string, tag = "2"),
    }
    VolumeStatsResponse {
        usage: Vec<VolumeUsage> = (message, repeated, tag = "1"),
    }
    VolumeUsage {
        available: i64 = (int64, tag = "1"),
        total: i64 = (int64, tag = "2"),
        used: i64 = (int64, tag = "3"),
        unit: i32 = (int32, tag = "4"),
    }
}

/// This constant and the next are the enum values in `csi.proto` of the capabilities that
/// `GetPluginCapabilities` reports.
pub(crate) const CAPABILITY_CONTROLLER_SERVICE: i32 = 1;
pub(crate) const CAPABILITY_ONLINE_EXPANSION: i32 = 1;
/// This constant and the next are the enum values in `csi.proto` of the capabilities that
/// `ControllerGetCapabilities` reports.
pub(crate) const CAPABILITY_CREATE_DELETE_VOLUME: i32 = 1;
pub(crate) const CAPABILITY_EXPAND_VOLUME: i32 = 9;
/// This constant and the next are the enum values in `csi.proto` of the capabilities that
/// `NodeGetCapabilities` reports. With the second, the kubelet passes on a pod's `fsGroup`.
pub(crate) const CAPABILITY_GET_VOLUME_STATS: i32 = 2;
pub(crate) const CAPABILITY_VOLUME_MOUNT_GROUP: i32 = 6;
/// The numbers in `csi.proto` of the read-only access modes: SINGLE_NODE_READER_ONLY and
/// MULTI_NODE_READER_ONLY.
pub(crate) const READ_ONLY_ACCESS_MODES: [i32; 2] = [2, 3];
/// This constant and the next are the enum values in `csi.proto` of the units in which a volume's
/// usage is reported.
pub(crate) const USAGE_UNIT_CODE_BYTES: i32 = 1;
pub(crate) const USAGE_UNIT_CODE_INODES: i32 = 2;
