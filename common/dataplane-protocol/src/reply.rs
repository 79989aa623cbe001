//! Takes the payload out of a reply.
//!
//! On the wire, all calls of one kind share one enum of replies. A caller names the variant that it
//! expects with an accessor, such as [`into_stats`](crate::control::ControlReply::into_stats). Any
//! other variant becomes a [`WrongReply`]. If a call has several replies, the caller matches the
//! others first, and uses an accessor in the last arm.

use std::fmt::Debug;

/// A reply's variant doesn't fit the call. The cause is a bug, or a peer of another version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unexpected reply: expected {expected}, got {received}")]
pub struct WrongReply {
    expected: &'static str,
    received: String,
}

impl WrongReply {
    /// Keeps only the name of the variant of `reply`, because a payload may be large or secret.
    #[cold]
    pub fn new(expected: &'static str, reply: &dyn Debug) -> Self {
        let received = format!("{reply:?}").chars().take_while(|c| c.is_alphanumeric()).collect();
        Self { expected, received }
    }
}

/// Defines the accessors of an enum of replies. Each line has a method's name and result, the
/// pattern of its variant, and the value that it returns.
#[macro_export]
macro_rules! reply_accessors {
    ($reply:ident: $(
        $name:ident -> $payload:ty { $variant:ident $fields:tt => $value:expr }
    )*) => {
        impl $reply {$(
            #[doc = concat!("Returns the payload of [`Self::", stringify!($variant), "`].")]
            ///
            /// # Errors
            /// The reply is another variant.
            #[inline]
            pub fn $name(self) -> Result<$payload, $crate::WrongReply> {
                let expected = concat!(stringify!($reply), "::", stringify!($variant));
                match self {
                    Self::$variant $fields => Ok($value),
                    other => Err($crate::WrongReply::new(expected, &other)),
                }
            }
        )*}
    };
}
