// Registers an instance of the service "hello" and watches the service, until SIGINT or SIGTERM.
//
// Usage: java RegisterAndWatch ID
//
// docs/use/grpc.md shows how to build it, and docs/use/writing-a-client.md explains its rules.

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import com.google.protobuf.Duration;
import io.grpc.Channel;
import io.grpc.Deadline;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.stub.StreamObserver;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.UUID;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ThreadLocalRandom;
import java.util.regex.Pattern;
import roster.v1.*;

public final class RegisterAndWatch {
  private static final String SERVICE = "hello";
  private static final long TTL_MS = 5000;
  // A node that can't commit a renewal says so after a quarter of the TTL.
  private static final long CALL_TIMEOUT_MS = 1500;
  private static final long PROGRESS_INTERVAL_MS = 500;
  // The watch leaves a node that is silent for this long, or whose state is this old.
  private static final long WATCH_TIMEOUT_MS = 2000;
  private static final long DEREGISTER_TIMEOUT_MS = 5000;

  private interface Attempt<T> {
    T run(Channel channel) throws InterruptedException;
  }

  /** A connection to one node at a time. */
  private static final class Connection {
    private final List<String> endpoints;
    private int current;
    private ManagedChannel channel;

    Connection(List<String> endpoints) {
      this.endpoints = endpoints;
      connect();
    }

    /** Tries one node after the other, until the attempt succeeds or fails permanently. */
    <T> T retry(Attempt<T> attempt) throws InterruptedException {
      while (true) {
        try {
          return attempt.run(channel);
        } catch (StatusRuntimeException error) {
          // A blocking stub reports an interrupt as CANCELLED.
          if (Thread.interrupted()) {
            throw new InterruptedException();
          }
          if (isPermanent(error.getStatus())) {
            throw error;
          }
          System.err.println("leaving " + endpoints.get(current) + ": " + error.getMessage());
        }
        // A new channel connects at once, whereas an old one backs off for up to 120 s.
        channel.shutdownNow();
        current = (current + 1) % endpoints.size();
        connect();
        Thread.sleep(ThreadLocalRandom.current().nextLong(50, 250));
      }
    }

    private void connect() {
      channel = ManagedChannelBuilder.forTarget(endpoints.get(current)).usePlaintext().build();
    }

    /** Returns true if all nodes would return the same error. */
    private static boolean isPermanent(Status status) {
      return switch (status.getCode()) {
        case INVALID_ARGUMENT, FAILED_PRECONDITION, OUT_OF_RANGE, UNIMPLEMENTED, UNAUTHENTICATED, PERMISSION_DENIED ->
            true;
        default -> false;
      };
    }
  }

  /** Keeps an instance registered until its thread is interrupted, and then deregisters it and ends the process. */
  private record Owner(Connection node, Instance instance) implements Runnable {
    @Override
    public void run() {
      try {
        while (true) {
          RegisterResponse registered = register();
          System.out.println("registered with lease " + registered.getInstance().getLeaseId());
          renewUntilGone(registered);
        }
      } catch (StatusRuntimeException error) {
        fail("cannot stay registered: " + error.getMessage());
      } catch (InterruptedException stopping) {
        deregister();
        System.out.println("deregistered");
        Runtime.getRuntime().halt(0);
      }
    }

    private RegisterResponse register() throws InterruptedException {
      // All attempts have the same request id, so at most one of them is applied.
      var request = RegisterRequest.newBuilder()
          .setInstance(instance)
          .setOwnLease(OwnLease.newBuilder().setTtl(duration(TTL_MS)))
          .setRequestId(UUID.randomUUID().toString())
          .build();
      return node.retry(channel -> RegistryGrpc.newBlockingStub(channel).withDeadline(deadline()).register(request));
    }

    /** Returns when the instance must be registered again. */
    private void renewUntilGone(RegisterResponse registered) throws InterruptedException {
      var request = RenewRequest.newBuilder().addLeaseIds(registered.getInstance().getLeaseId()).build();
      while (true) {
        RenewResponse response = node.retry(channel -> renew(channel, request));
        RenewResult result = response.getResults(0);
        boolean isOtherCluster = !response.getHeader().getClusterId().equals(registered.getHeader().getClusterId());
        if (isOtherCluster || result.getOutcome() == RenewResult.Outcome.NOT_FOUND || result.getInstances() == 0) {
          return;
        }
        Thread.sleep(millis(response.getRenewAfter()));
      }
    }

    private static RenewResponse renew(Channel channel, RenewRequest request) {
      RenewResponse response = LeasesGrpc.newBlockingStub(channel).withDeadline(deadline()).renew(request);
      if (response.getResults(0).getOutcome() == RenewResult.Outcome.UNCONFIRMED) {
        throw unavailable("renewal not confirmed");
      }
      return response;
    }

    private void deregister() {
      var request = DeregisterRequest.newBuilder()
          .setKey(instance.getKey())
          .setIncarnation(instance.getIncarnation())
          .setRequestId(UUID.randomUUID().toString())
          .build();
      try {
        node.retry(channel -> RegistryGrpc.newBlockingStub(channel).withDeadline(deadline()).deregister(request));
      } catch (StatusRuntimeException | InterruptedException error) {
        fail("cannot deregister: " + error.getMessage());
      }
    }
  }

  /** The messages of a watch. The iterator of a blocking stub has no timeout for a single message. */
  private static final class Messages implements StreamObserver<WatchResponse> {
    private final BlockingQueue<Object> queue = new LinkedBlockingQueue<>();

    @Override
    public void onNext(WatchResponse message) {
      queue.add(message);
    }

    @Override
    public void onError(Throwable error) {
      queue.add(error);
    }

    @Override
    public void onCompleted() {
      queue.add(unavailable("the node closed the stream"));
    }

    WatchResponse next() throws InterruptedException {
      Object item = queue.poll(WATCH_TIMEOUT_MS, MILLISECONDS);
      if (item == null) {
        throw unavailable("no message in time");
      }
      if (item instanceof Throwable error) {
        throw Status.fromThrowable(error).asRuntimeException();
      }
      return (WatchResponse) item;
    }
  }

  /** Prints the serving instances whenever they change. */
  private static final class Watcher {
    private final Map<String, Instance> view = new TreeMap<>();
    private final WatchRequest.Builder request = WatchRequest.newBuilder()
        .setSelector(Selector.newBuilder().setServices(Services.newBuilder().addNames(SERVICE)).setServing(true))
        .setProgressInterval(duration(PROGRESS_INTERVAL_MS))
        .setMaxAge(duration(WATCH_TIMEOUT_MS));

    /** Updates the view and the request's position until the stream fails. */
    Void followStream(Channel channel) throws InterruptedException {
      var messages = new Messages();
      RegistryGrpc.newStub(channel).watch(request.build(), messages);
      var step = new ArrayList<Change>();
      while (true) {
        WatchResponse message = messages.next();
        step.addAll(message.getChangesList());
        if (message.getMore()) {
          continue;
        }
        if (message.getKind() == WatchResponse.Kind.SNAPSHOT || message.getKind() == WatchResponse.Kind.CHANGES) {
          applyStep(message.getKind(), step);
          step.clear();
        }
        request.setAfter(message.getPosition()); // the next stream resumes here
      }
    }

    private void applyStep(WatchResponse.Kind kind, List<Change> changes) {
      if (kind == WatchResponse.Kind.SNAPSHOT) {
        view.clear();
      }
      for (Change change : changes) {
        if (change.getKind() == Change.Kind.PUT) {
          view.put(change.getInstance().getKey().getId(), change.getInstance());
        } else if (change.getKind() == Change.Kind.REMOVE) {
          view.remove(change.getRemoved().getId());
        }
      }
      System.out.println(kind + ": [" + String.join(" ", view.keySet()) + "]");
    }
  }

  private static Deadline deadline() {
    return Deadline.after(CALL_TIMEOUT_MS, MILLISECONDS);
  }

  private static Duration duration(long millis) {
    return Duration.newBuilder().setSeconds(millis / 1000).setNanos((int) (millis % 1000) * 1_000_000).build();
  }

  private static long millis(Duration duration) {
    return duration.getSeconds() * 1000 + duration.getNanos() / 1_000_000;
  }

  private static StatusRuntimeException unavailable(String description) {
    return Status.UNAVAILABLE.withDescription(description).asRuntimeException();
  }

  /** Ends the process without running the shutdown hook. */
  private static void fail(String message) {
    System.err.println(message);
    Runtime.getRuntime().halt(1);
  }

  /** Parses a list such as "a:7400,b:7400,7401", in which a bare port belongs to the preceding host. */
  private static List<String> parseEndpoints(String text) {
    var pattern = Pattern.compile("(?:([^/]+):)?(\\d+)");
    var endpoints = new ArrayList<String>();
    String host = null;
    for (String item : text.split(",", -1)) {
      var match = pattern.matcher(item.strip());
      if (match.matches() && match.group(1) != null) {
        host = match.group(1);
      }
      if (!match.matches() || host == null) {
        fail("invalid endpoint \"" + item + "\": expected host:port");
      }
      endpoints.add(host + ":" + match.group(2));
    }
    return endpoints;
  }

  private static void stop(Thread owner) {
    owner.interrupt();
    try {
      owner.join(DEREGISTER_TIMEOUT_MS);
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
    }
    fail("cannot deregister: no response in time");
  }

  public static void main(String[] args) throws InterruptedException {
    if (args.length != 1) {
      fail("usage: java RegisterAndWatch ID");
    }
    String text = System.getenv().getOrDefault("ROSTER_ENDPOINTS", "");
    List<String> endpoints = parseEndpoints(text.isEmpty() ? "127.0.0.1:7400,7401,7402" : text);
    var instance = Instance.newBuilder()
        .setKey(InstanceKey.newBuilder().setService(SERVICE).setId(args[0]))
        .setAddress("127.0.0.1")
        .addPorts(Port.newBuilder().setName("http").setNumber(8080))
        .setIncarnation(ChronoUnit.NANOS.between(Instant.EPOCH, Instant.now()))
        .build();

    var owner = new Thread(new Owner(new Connection(endpoints), instance));
    Runtime.getRuntime().addShutdownHook(new Thread(() -> stop(owner)));
    owner.start();
    try {
      new Connection(endpoints).retry(new Watcher()::followStream);
    } catch (StatusRuntimeException error) {
      fail("cannot watch: " + error.getMessage());
    }
  }
}
