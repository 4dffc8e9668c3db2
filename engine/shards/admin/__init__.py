"""Administration of a sharded store: `overview` and `operations` inspect and change it;
`backup`, `restore`, `restore_group` and `rebuild_controller` save it and replace lost parts."""
