package Qemu;

# A QEMU process with one disk and no guest code. The tests use its disk through the monitor.

use strict;
use warnings;

use IO::Socket::UNIX;
use IPC::Open3 qw(open3);
use JSON::PP qw(decode_json encode_json);
use POSIX qw(WNOHANG);
use Time::HiRes qw(sleep);

# Dies with QEMU's message if it cannot open the disk.
sub start {
    my ($class, $monitor, $blockdev, @options) = @_;
    my $disk = { driver => 'raw', 'node-name' => 'top', file => { %{$blockdev}, 'node-name' => 'file' } };
    $disk->{'read-only'} = JSON::PP::true if $blockdev->{export} =~ /@/x;
    unlink $monitor;
    my @command = (
        qw(qemu-system-x86_64 -machine pc -accel tcg -m 16 -nodefaults -display none -S -blockdev),
        encode_json($disk),
        '-device', 'virtio-blk-pci,id=disk,drive=top', '-qmp', "unix:$monitor,server=on,wait=off", @options,
    );
    my ($input, $output);
    my $pid = open3($input, $output, undef, @command);
    $output->blocking(0);
    my $self = bless { pid => $pid, output => $output, monitor => $monitor }, $class;
    while (!eval { $self->execute('query-status') }) {
        sleep 0.05;
        next if !waitpid $pid, WNOHANG;
        delete $self->{pid};
        die $self->messages;
    }
    return $self;
}

sub messages {
    my ($self) = @_;
    return join q{}, readline $self->{output};
}

# Like Proxmox, it connects for each command.
sub execute {
    my ($self, $command, %arguments) = @_;
    my $socket = IO::Socket::UNIX->new($self->{monitor}) or die "cannot reach QEMU: $!\n";
    my $response;
    for my $request ({ execute => 'qmp_capabilities' }, { execute => $command, arguments => \%arguments }) {
        $socket->print(encode_json($request), "\n");
        do { $response = decode_json(scalar readline $socket) } while !exists $response->{return} && !$response->{error};
        die "$command: $response->{error}{desc}\n" if $response->{error};
    }
    return $response->{return};
}

# Runs commands of qemu-io as the guest, and returns their error messages.
sub io {
    my ($self, @commands) = @_;
    my $line = 'qemu-io -d disk/virtio-backend "%s"';
    my @answers = map { $self->execute('human-monitor-command', 'command-line' => sprintf $line, $_) } @commands;
    return join q{}, @answers, $self->messages;
}

# Ends it as Proxmox does. QEMU flushes its disk first.
sub stop {
    my ($self) = @_;
    $self->execute('quit');
    return waitpid delete $self->{pid}, 0;
}

sub end_by {
    my ($self, $signal) = @_;
    my $pid = delete $self->{pid} or return;
    local $? = 0;
    kill $signal, $pid;
    return waitpid $pid, 0;
}

# Only for the guests that a test has left behind.
sub DESTROY {
    my ($self) = @_;
    return $self->end_by('KILL');
}

1;
