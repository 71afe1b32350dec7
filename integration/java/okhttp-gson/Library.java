import com.google.gson.ToNumberPolicy;
import org.openapitools.client.ApiClient;
import org.openapitools.client.JSON;
import org.openapitools.client.api.DefaultApi;

class Library {
    static DefaultApi connect(String address) {
        ApiClient client = new ApiClient().setBasePath(address).setReadTimeout(60_000);
        JSON.setGson(JSON.getGson().newBuilder().setObjectToNumberStrategy(ToNumberPolicy.BIG_DECIMAL).create());
        JSON.setGson(JSON.getGson().newBuilder().serializeNulls().registerTypeAdapterFactory(new UnsetFields()).create());
        return new DefaultApi(client);
    }

    static <T> T parse(String json, Class<T> type) {
        return JSON.getGson().fromJson(json, type);
    }
}
