//! Conversions between a struct and the Protobuf message that carries it.

/// Defines the conversion functions in both directions from one list of fields.
///
/// `copied` lists the fields that have the same name and type in both structs. Each function takes
/// them from its first parameter. Its body holds the initializers of all other fields, each followed
/// by a comma; these are evaluated first. The result is an ordinary struct literal, so the compiler
/// reports a field that is missing on either side.
///
/// ```text
/// conversions! {
///     copied: [name, size];
///     fn file_message(file: File) -> FileMessage {
///         owner: file.owner.0,
///     }
///     fn file_of(message: FileMessage) -> File {
///         owner: NodeId(message.owner),
///     }
/// }
/// ```
#[macro_export]
macro_rules! conversions {
    (
        copied: [$($field:ident),+ $(,)?];
        $vis:vis fn $encode:ident($value:ident: $($encode_params:tt)+) -> $message_type:path {
            $($message_fields:tt)*
        }
        fn $decode:ident($message:ident: $($decode_params:tt)+) -> $value_type:path {
            $($value_fields:tt)*
        }
    ) => {
        $vis fn $encode($value: $($encode_params)+) -> $message_type {
            $message_type { $($message_fields)* $($field: $value.$field,)+ }
        }

        fn $decode($message: $($decode_params)+) -> $value_type {
            $value_type { $($value_fields)* $($field: $message.$field,)+ }
        }
    };
}
