//! Wire contracts: gRPC for the control plane, frames for the data plane, and the only conversions between wire and house types.

#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
/// Generated control-plane types (`efc/control.proto`).
pub mod control {
    include!("generated/efc.control.rs");
}
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
/// Generated types of the Container Storage Interface (`efc/csi.proto`).
pub mod csi {
    include!("generated/csi.v1.rs");
}
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
/// Generated types of kubelet's registration of drivers (`efc/kubelet.proto`).
pub mod kubelet {
    include!("generated/pluginregistration.rs");
}
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
/// Generated data-plane messages (`efc/data.proto`).
pub mod data {
    include!("generated/efc.data.rs");
}
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
/// Generated state of a mount process (`efc/state.proto`).
pub mod state {
    include!("generated/efc.state.rs");
}

#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
/// Generated reports and history of the dashboard (`efc/telemetry.proto`).
pub mod telemetry {
    include!("generated/efc.telemetry.rs");
}

pub mod convert;
pub mod frame;
pub mod lease;
pub mod lock;
pub mod shared;
pub mod status;
pub mod usage;
