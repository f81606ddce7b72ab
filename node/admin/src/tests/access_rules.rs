//! Protects: no node of the previous version gets access rules that it cannot read.
