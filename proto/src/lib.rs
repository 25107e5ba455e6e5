//! EFC's wire protocols. The control plane uses gRPC, and the data plane, which carries file data
//! and listings, uses the framing in [`frame`].
//!
//! This crate also contains all conversions between wire messages and the types in [`efc_common`].

#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
/// Generated control-plane types (`efc/control.proto`).
pub mod control {
    include!("generated/efc.control.rs");
}
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
/// Generated types for the Container Storage Interface (`efc/csi.proto`).
pub mod csi {
    include!("generated/csi.v1.rs");
}
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
/// Generated types for registering a driver with the kubelet (`efc/kubelet.proto`).
pub mod kubelet {
    include!("generated/pluginregistration.rs");
}
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
/// Generated data-plane messages (`efc/data.proto`).
pub mod data {
    include!("generated/efc.data.rs");

    impl Via {
        /// Returns whether the request goes to another worker than an owner.
        pub fn is_copy(self) -> bool {
            matches!(self, Via::Copy | Via::CopyIfRepeated | Via::CopyIfRoom)
        }
    }
}
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
/// Generated types for the pages of a snapshot's index (`efc/index.proto`).
pub mod index {
    include!("generated/efc.index.rs");
}
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
/// Generated types for the saved state of a mount process (`efc/state.proto`).
pub mod state {
    include!("generated/efc.state.rs");
}

#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated code")]
/// Generated types for dashboard reports and history (`efc/telemetry.proto`).
pub mod telemetry {
    include!("generated/efc.telemetry.rs");
}

pub mod convert;
pub mod frame;
pub mod lease;
pub mod lock;
mod mirror;
pub mod owner;
mod progress;
#[cfg(test)]
mod samples;
pub mod shared;
pub mod status;
pub mod usage;
