import java.util.List;
import java.util.Scanner;
import java.util.concurrent.TimeUnit;

import com.fasterxml.jackson.databind.ObjectMapper;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.api.ACLProvider;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryNTimes;
import org.apache.curator.x.discovery.ServiceCache;
import org.apache.curator.x.discovery.ServiceDiscovery;
import org.apache.curator.x.discovery.ServiceDiscoveryBuilder;
import org.apache.curator.x.discovery.ServiceInstance;
import org.apache.curator.x.discovery.UriSpec;
import org.apache.zookeeper.ZooDefs;
import org.apache.zookeeper.data.ACL;

/** Runs a Curator call for each line of input, and prints its result as JSON. Arguments: servers, base path. */
public class CuratorShell {
    private static final String SERVICE = "orders";

    public static class Payload {
        public String release;
        public List<Integer> shards = List.of(3, 1);
    }

    private static class CreatorOnly implements ACLProvider {
        public List<ACL> getDefaultAcl() {
            return ZooDefs.Ids.CREATOR_ALL_ACL;
        }

        public List<ACL> getAclForPath(String path) {
            return getDefaultAcl();
        }
    }

    private final CuratorFramework client;
    private final ServiceDiscovery<Payload> discovery;
    private final ServiceCache<Payload> cache;
    private final InterProcessMutex mutex;

    private CuratorShell(String servers, String basePath) throws Exception {
        CuratorFrameworkFactory.Builder builder = CuratorFrameworkFactory.builder();
        String digest = System.getProperty("digest");
        if (digest != null) {
            builder.authorization("digest", digest.getBytes()).aclProvider(new CreatorOnly());
        }
        client = builder.connectString(servers).retryPolicy(new RetryNTimes(100, 200)).build();
        client.start();
        discovery = ServiceDiscoveryBuilder.builder(Payload.class).client(client).basePath(basePath).build();
        discovery.start();
        cache = discovery.serviceCacheBuilder().name(SERVICE).build();
        cache.start();
        mutex = new InterProcessMutex(client, "/locks/orders");
    }

    private static ServiceInstance<Payload> instance(String id, String address, String release) throws Exception {
        Payload payload = new Payload();
        payload.release = release;
        String[] parts = address.split(":");
        return ServiceInstance.<Payload>builder().name(SERVICE).id(id).payload(payload)
            .address(parts[0]).port(Integer.parseInt(parts[1]))
            .uriSpec(new UriSpec("{scheme}://{address}:{port}/api")).build();
    }

    private Object run(String[] words) throws Exception {
        switch (words[0]) {
            case "register":
                discovery.registerService(instance(words[1], words[2], words[3]));
                return null;
            case "update":
                discovery.updateService(instance(words[1], words[2], words[3]));
                return null;
            case "unregister":
                discovery.unregisterService(discovery.queryForInstance(SERVICE, words[1]));
                return null;
            case "names":
                return discovery.queryForNames();
            case "query":
                return discovery.queryForInstances(SERVICE);
            case "cached":
                return cache.getInstances();
            case "uri":
                return discovery.queryForInstance(SERVICE, words[1]).buildUriSpec();
            case "acquire":
                return mutex.acquire(Long.parseLong(words[1]), TimeUnit.SECONDS);
            case "release":
                mutex.release();
                return null;
            case "contenders":
                return mutex.getParticipantNodes().size();
            case "session":
                client.checkExists().forPath("/");
                return client.getZookeeperClient().getZooKeeper().getSessionId();
            case "close":
                client.close();
                return null;
            default:
                throw new IllegalArgumentException("unknown command " + words[0]);
        }
    }

    public static void main(String[] arguments) throws Exception {
        // When Java runs a source file, Jackson can only find the payload's class through this loader.
        Thread.currentThread().setContextClassLoader(Payload.class.getClassLoader());
        CuratorShell shell = new CuratorShell(arguments[0], arguments[1]);
        ObjectMapper json = new ObjectMapper();
        Scanner input = new Scanner(System.in);
        while (input.hasNextLine()) {
            System.out.println(json.writeValueAsString(shell.run(input.nextLine().split(" "))));
        }
    }
}
