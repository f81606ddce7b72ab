//! What `weir status` says, compared with what nodes hold and can do.
