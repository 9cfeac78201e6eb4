//! Expands the table of operations.

/// Declares, for each operation, a function that returns its [`Operation`] and a method of the client with the same name.
macro_rules! operations {
    ($(
        #[doc = $summary:literal]
        $method:ident $path:literal $name:ident($($parameter:ident),* $(; $body:ident)?) $(? $query:ident)? -> $response:ty,
        $role:ident $(.$rule:ident($($value:expr)?))*;
    )+) => {
        /// The rules of all operations.
        pub const ALL: &[$crate::operation::Rule] = &[$($name().rule),+];

        $(
            #[doc = $summary]
            pub const fn $name() -> $crate::operation::Operation<operations!(@type $($query)?), operations!(@type $($body)?), $response> {
                let plain = $crate::operation::Rule::new(stringify!($method), $path, Role::$role, $summary.trim_ascii_start());
                $crate::operation::Operation { rule: plain$(.$rule($($value)?))*, types: std::marker::PhantomData }
            }
        )+

        impl $crate::client::Client {$(
            #[doc = $summary]
            pub fn $name(&self, $($parameter: &str,)* $(request: &$body)?)
                -> $crate::client::Call<'_, operations!(@type $($query)?), $response>
            {
                self.call($name(), &[$($parameter),*], operations!(@body $($body request)?))
            }
        )+}
    };
    (@type) => { () };
    (@type $name:ident) => { $name };
    (@body) => { &() };
    (@body $type:ident $request:ident) => { $request };
}
pub(super) use operations;
