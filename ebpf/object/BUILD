rustc 1.96.0 (ac68faa20c58cbccd01ee7208bf3b6e93a7d7f96)
LLVM 22.1.8
bpf-linker 0.13.0
llvm-strip 22.1.8
sources 9b45ca489c4b1fe0
