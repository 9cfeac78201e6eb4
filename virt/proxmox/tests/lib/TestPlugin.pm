package TestPlugin;

# The plugin without the kernel's NBD driver, which `scripts/test-devices` covers. Activation maps nothing, and only copies get a
# file from nbdfuse.

use strict;
use warnings;

use Time::HiRes qw(sleep);
use parent qw(PVE::Storage::Custom::XsanPlugin);

my ($program, $dir, $file, $mappings, $remote_guests);

sub configure {
    (undef, $program, $dir) = @_;
    return;
}

sub program { return $program }

sub config_dir { return "$dir/pve" }

sub monitor_socket {
    my ($class, $vmid) = @_;
    return "$dir/" . PVE::INotify::nodename() . "-$vmid.qmp";
}

sub xsan {
    my ($class, $storeid, $scfg, $operation, %arguments) = @_;
    $remote_guests = $arguments{'remote-guests'};
    return $class->SUPER::xsan($storeid, $scfg, $operation, %arguments);
}

# The guests whose unused devices the last call would remove.
sub remote_guests { return split /,/x, $remote_guests // q{} }

sub map_volume {
    $mappings++;
    return $file;
}

sub mappings { return $mappings // 0 }

sub with_device {
    my ($class, $storeid, $scfg, $volname, $snapname, $work) = @_;
    my $disk = $class->qemu_blockdev_options($scfg, $storeid, $volname, undef, { 'snapshot-name' => $snapname });
    mkdir "$dir/fuse";
    $file = "$dir/fuse/disk";
    my $export = $disk->{export} =~ s/[#]/%23/rx;
    my $pid = fork || exec 'nbdfuse', $file, "nbd+unix:///$export?socket=$disk->{server}{path}";
    sleep 0.02 while !-e $file;
    my $has_succeeded = eval { $class->SUPER::with_device($storeid, $scfg, $volname, $snapname, $work); 1 };
    my $error = $@;
    system('umount', "$dir/fuse") == 0 or system 'fusermount3', '-u', "$dir/fuse";
    waitpid $pid, 0;
    return $has_succeeded ? () : die $error;
}

1;
